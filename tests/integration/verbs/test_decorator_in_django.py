"""Computed names in Django's class-based views. These tests need the group `web`."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.extra

# Django's settings are global, so each case runs in a process of its own.
PRELUDE = """
import asyncio, sys
import redis
from django.conf import settings
from django.test import RequestFactory
from django.utils.decorators import method_decorator
from django.views import View
from redlock_fast import Redlock, asyncio as aio
from functools import wraps

settings.configure()
client, server = Redlock(sys.argv[1]), redis.Redis.from_url(sys.argv[1])
request = RequestFactory().post("/?user=ann")
by_account = client.lock(lambda account: f"lock:{account}")
by_user = client.lock(lambda request: f"lock:{request.GET['user']}")

def other(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

def show():
    print(b" ".join(server.keys()).decode())

class Plain(View):
    def post(self, request, account, amount=1):
        show()
"""

SYNC = """
class OnMethod(View):
    @method_decorator(by_account)
    def post(self, request, account, amount=1):
        show()

@method_decorator([by_account, other], name="dispatch")
class OnDispatch(Plain): ...

@method_decorator(by_user, name="post")
@method_decorator(other, name="post")
class Stacked(Plain): ...

@method_decorator(other, name="dispatch")
class Decorated(Plain): ...

for label, view, args, kwargs in [
    ("keywords", OnMethod.as_view(), (), {"account": 7}),
    ("positions", OnMethod.as_view(), (7, 100), {}),
    ("dispatch", OnDispatch.as_view(), (), {"account": 7}),
    ("stacked", Stacked.as_view(), (7, 100), {}),
    ("view", by_account(Plain.as_view()), (), {"account": 7}),
    ("decorated", by_account(Decorated.as_view()), (), {"account": 7}),
    ("decorated, positions", by_user(Decorated.as_view()), (7, 100), {}),
    ("decorated twice", by_user(other(Decorated.as_view())), (7,), {}),
]:
    print(label, end=": ")
    view(request, *args, **kwargs)
"""

ASYNC = """
async def main():
    async with aio.Redlock(sys.argv[1]) as client:
        by_account = client.lock(lambda account: f"lock:{account}")

        class Direct(View):
            @by_account
            async def post(self, request, account, amount=1):
                show()

        try:
            method_decorator(by_account)(Direct.post)
        except TypeError as error:
            print(error)
        await Direct.as_view()(request, 7, 100)

asyncio.run(main())
"""


def output(program: str, url: str) -> list[str]:
    command = [sys.executable, "-c", PRELUDE + program, url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_a_class_based_view_locks_the_name_that_its_arguments_give(make_local_masters):
    assert output(SYNC, make_local_masters(1).urls[0]) == [
        "keywords: lock:7",
        "positions: lock:7",
        "dispatch: lock:7",
        "stacked: lock:ann",
        "view: lock:7",
        "decorated: lock:7",
        "decorated, positions: lock:ann",
        "decorated twice: lock:ann",
    ]


def test_the_asyncio_client_names_a_form_that_works_without_method_decorator(make_local_masters):
    error, key = output(ASYNC, make_local_masters(1).urls[0])
    assert "on the `async def` itself, without `method_decorator`" in error
    assert key == "lock:7"
