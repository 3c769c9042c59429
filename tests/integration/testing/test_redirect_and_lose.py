"""`redirect` and `lose`, as an application's tests use them."""

import asyncio
from contextlib import ExitStack

import pytest
from support.helpers import eventually

from redlock_fast import LockLost, Redlock
from redlock_fast import asyncio as aio
from redlock_fast.testing import lose, redirect


def test_redirect_sends_the_locks_of_decorated_functions_to_the_test_server(make_local_masters):
    own, test = make_local_masters(2)
    with Redlock(own.url, master_timeout=5000) as client:

        @client.lock("job")
        def job():
            return own.keys(), test.keys()

        for _ in range(2):
            assert job() == ([b"job"], [])
            with redirect(client, test.url):
                assert job() == ([], [b"job"])
                client.close()  # as an application's shutdown hook does
        with client.lock("job"), pytest.raises(RuntimeError, match="holds lock"):
            redirect(client, test.url).__enter__()


def test_redirect_and_lose_work_with_an_asyncio_client(make_local_masters):
    own, test = make_local_masters(2)
    client = aio.Redlock(own.url)

    @client.lock("job")
    async def job():
        assert (own.keys(), test.keys()) == ([], [b"job"])
        lose(client, "job")

    for _ in range(2):
        with redirect(client, test.url), pytest.raises(LockLost):
            asyncio.run(job())
        test.flush()


@pytest.mark.parametrize("by_name", [False, True])
def test_lose_marks_a_lock_lost_calls_on_lost_and_deletes_its_key(make_local_masters, by_name):
    (master,) = make_local_masters(1)
    reasons = []
    with Redlock(master.url, master_timeout=5000) as client:
        block = client.lock("job", 600_000, on_lost=lambda _, reason: reasons.append(reason))
        with pytest.raises(LockLost), block as lock:
            arguments = (client, "job") if by_name else (lock,)
            lose(*arguments)
            assert lock.lost
        eventually(lambda: reasons == ["foreign"] and not master.keys())
        with pytest.raises(ValueError, match="not held"):
            lose(*arguments)
        with pytest.raises(TypeError, match="and a resource"):
            lose(client)


KINDS = {
    "lock": lambda client, enter: enter(client.lock("a")),
    "reentrant": lambda client, enter: enter(client.lock("a", reentrant=True)),
    "batch": lambda client, enter: enter(client.acquire_many(["a", "b"], 60_000)[0]),
    "adopted": lambda client, enter: enter(
        client.adopted_lock("a", client.acquire("a", 60_000).detach(), 60_000)
    ),
    "group": lambda client, enter: enter(client.lock_all(["a", "b"])),
    "permit": lambda client, enter: enter(client.semaphore("a", 3)),
    "reader": lambda client, enter: enter(client.read_lock("a")),
    "writer": lambda client, enter: enter(client.write_lock("a")),
}


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_redirect_and_lose_see_every_kind_of_lock(make_local_masters, kind, by_name):
    own, test = make_local_masters(2)
    with Redlock(own.url, prefix="app:") as client:
        with pytest.raises(LockLost), ExitStack() as stack:
            lock = KINDS[kind](client, stack.enter_context)
            with pytest.raises(RuntimeError, match="holds lock"), redirect(client, test.url):
                pass
            lose(*((client, "a") if by_name else (lock,)))
            assert lock.lost
        eventually(lambda: not any(key.startswith(b"app:a") for key in own.keys()))  # noqa: SIM118


@pytest.mark.parametrize("kind", ["permit", "reader"])
def test_lose_by_name_ends_all_shared_locks_of_that_name_and_no_other(make_local_masters, kind):
    (master,) = make_local_masters(1)
    with Redlock(master.url) as client, pytest.raises(LockLost), ExitStack() as stack:
        other = stack.enter_context(client.lock("a:permit:x"))
        shared = [KINDS[kind](client, stack.enter_context) for _ in range(2)]
        lose(client, "a")
        lost = [lock.lost for lock in (*shared, other)]
    assert lost == [True, True, False]
