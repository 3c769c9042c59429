"""An exception that ends the loop does not leave the next waiter with a key without a ttl."""

import asyncio
from contextlib import suppress

import pytest
import redis.asyncio
from support.dropins import close_client
from support.helpers import HOUR, calls_of

from redlock_fast._locking.waiting import failed_work
from redlock_fast._protocol.round.rules import FOREVER, NS_PER_MS
from redlock_fast.compat.redis_lock import _state
from redlock_fast.compat.redis_lock_asyncio import Lock

HOUR_NS = HOUR * NS_PER_MS


@pytest.fixture(autouse=True)
def _no_records(monkeypatch):
    monkeypatch.setattr(failed_work, "_records", {})


@pytest.fixture
def server(make_local_masters, monkeypatch):
    # A poll between the release and the loop's end gets the lock, as in the original.
    monkeypatch.setattr(_state, "_RETRY_DELAY_MS", HOUR)
    return make_local_masters(1)[0]


async def start_waiter(server, client):
    """Return a task that waits for the lock, once it has nothing more to ask the server."""
    before = calls_of(server)["set"]
    waiter = asyncio.create_task(Lock(client, "res", sleep=HOUR).acquire())
    seen = None
    while (calls := calls_of(server)["set"]) == before or calls != seen:
        seen = calls
        await asyncio.sleep(0.03)
    return waiter


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
@pytest.mark.parametrize("has_own_client", [False, True])
@pytest.mark.parametrize("token", [None, "chosen"])
def test_the_next_waiter_sends_no_set_while_the_exception_may_end_the_loop(
    server, monkeypatch, error, has_own_client, token
):
    async def job():
        lock = Lock(clients[0], "res")
        await lock.acquire(token=token)
        try:
            waiters.append(await start_waiter(server, clients[has_own_client]))
            raise error
        finally:
            await lock.release()

    monkeypatch.setattr(failed_work, "PAUSE_NS", HOUR_NS)  # so that no stall can outlast it
    clients, waiters = [redis.asyncio.from_url(server.url) for _ in range(2)], []
    with asyncio.Runner() as runner:
        with pytest.raises(error):
            runner.run(job())
        runner.run(asyncio.sleep(0.05))
        is_left = server.command("EXISTS", "res")
        waiters[0].cancel()
        runner.run(asyncio.wait(waiters))
        for client in clients:
            runner.run(close_client(client))
    assert not is_left


@pytest.mark.parametrize("how", ["raises", "succeeds", "succeeds in a handler"])
def test_the_next_waiter_follows_in_a_program_that_goes_on(server, monkeypatch, how):
    async def job(client):
        with suppress(KeyError):
            async with Lock(client, "res"):
                waiter = await start_waiter(server, client)
                if how == "raises":
                    raise KeyError
        assert await asyncio.wait_for(waiter, 5)

    async def main():
        async with redis.asyncio.from_url(server.url) as client:
            if how != "succeeds in a handler":
                return await job(client)
            try:
                raise LookupError
            except LookupError:
                return await job(client)

    if how != "raises":
        monkeypatch.setattr(failed_work, "PAUSE_NS", HOUR_NS)  # any pause fails the test
    asyncio.run(main())
    assert server.command("PTTL", "res") == -1


def test_only_an_earlier_waiter_for_that_key_pauses_and_within_its_own_limits():
    failed_work.note_failure(b"a", 100)
    assert failed_work.pause_ns(b"a", 99, FOREVER, FOREVER) == 20 * NS_PER_MS
    assert failed_work.pause_ns(b"a", 99, 7, FOREVER) == 7
    assert failed_work.pause_ns(b"a", 99, FOREVER, 160) == 10
    assert failed_work.pause_ns(b"a", 99, FOREVER, -160) == 0
    assert failed_work.pause_ns(b"a", 101, FOREVER, FOREVER) == 0
    assert failed_work.pause_ns(b"b", 99, FOREVER, FOREVER) == 0


def test_exceptions_are_ignored_for_a_second_after_the_program_has_outlasted_one():
    failed_work.note_survival(b"a", 0)
    for ms, pauses in (999, False), (1000, True):
        failed_work.note_failure(b"a", ms * NS_PER_MS)
        assert bool(failed_work.pause_ns(b"a", 1, FOREVER, FOREVER)) == pauses


def test_the_record_of_failures_is_bounded():
    for number in range(5000):
        failed_work.note_failure(b"%d" % number, 1)
    assert len(failed_work._records) <= 1000
