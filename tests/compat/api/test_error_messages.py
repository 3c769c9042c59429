"""Errors that involve a drop-in name their lock, or the class that was needed instead."""

import re

import pytest
from support.dropins import Prefixing, PythonRedisLock, RedlockPy, scene_of

from redlock_fast.compat.python_redis_lock import AlreadyAcquired, Lock, NotAcquired, NotExpirable
from redlock_fast.contrib.opentelemetry import instrument
from redlock_fast.contrib.prometheus import Collector
from redlock_fast.testing import redirect


@pytest.mark.parametrize("mixins", [(), (Prefixing,)], ids=["fast", "direct"])
def test_the_errors_of_python_redis_lock_quote_the_name(masters, mixins):
    def check(kind, call, *args):
        with pytest.raises(kind, match=re.escape(repr("lock:offer\n17"))):
            call(*args)

    with scene_of(PythonRedisLock) as scene:
        client = scene.client(masters[0], *mixins)
        lock = Lock(client, "offer\n17", 60, blocking=False)
        with Lock(client, "offer\n17") as holder:
            check(AlreadyAcquired, holder.acquire)
            check(NotExpirable, holder.extend, 5)
            for call in lock.__enter__, lock.extend, lock.release:
                check(NotAcquired, call)
        assert lock.acquire()
        masters[0].command("FLUSHALL")
        check(NotAcquired, lock.extend)
        check(NotAcquired, lock.release)


def test_the_native_api_says_that_it_takes_no_drop_in(masters, client):
    with scene_of(RedlockPy) as scene:
        server = scene.client(masters[0])
        manager = scene.subject(server).module.Redlock([server])
        for call in (
            redirect(manager, masters.urls).__enter__,
            lambda: client.release(Lock(server, "res")),
            lambda: list(Collector({"shop": manager}).collect()),
            lambda: instrument({"shop": manager}),
        ):
            with pytest.raises(TypeError, match=r"not redlock_fast\.compat\..* API, from redlock"):
                call()
