"""What groups, semaphores, readers, writers and reentrant locks have in common with plain locks."""

import asyncio
import gc
import math
import queue
import signal
from contextlib import suppress
from ctypes import PyDLL

import pytest
from support.bridge import ready, soon
from support.facades import HANG_S
from support.helpers import HOUR, are_clean, eventually, in_child, keys_of, ms, occupy, vacate

from redlock_fast import ClosedError, LockLost, NoQuorum, NotAcquired

# For each kind: a factory of its context manager, and a key that a rival can hold to block it.
KINDS = {
    "group": (lambda client, **options: client.lock_all(["z", "res", "a"], **options), "res"),
    "permit": (lambda client, **options: client.semaphore("res", 1, **options), "res:permit:0"),
    "reader": (lambda client, **options: client.read_lock("res", **options), "res"),
    "writer": (lambda client, **options: client.write_lock("res", **options), "res"),
    "reentrant": (lambda client, **options: client.lock("res", reentrant=True, **options), "res"),
}
pytestmark = pytest.mark.parametrize(("make", "key"), KINDS.values(), ids=KINDS)


def has_no_state(client):
    session = client._session
    queues = session.queues
    return not (
        session.block_owners or session.index.holds or queues.queues or queues.servers.watches
    )


def test_each_kind_excludes_a_plain_lock_and_is_notified_of_its_release(api, masters, make, key):
    client, other = api.client(masters, retry_delay=1000 * HOUR), api.client(masters)
    plain = api.call(other.acquire, key, HOUR)
    for wait in 0, 10:
        with pytest.raises(NotAcquired, match="'res'"):
            api.call(api.decorated, make(client, wait=wait), pytest.fail)
    block = api.block(make(client, ttl=HOUR, wait=math.inf))
    eventually(lambda: api.call(client.stats)["waiting"])
    assert api.call(plain.release)
    assert block.lock.held
    assert api.call(other.acquire, key, HOUR, wait=0) is None
    assert api.call(block.lock.extend)
    block.leave()
    assert not block.lock.held
    assert not block.lock.lost
    stats = api.call(client.stats)
    assert stats["acquired"] == stats["released"] > 0
    assert stats["contended"] == 2
    assert has_no_state(client)
    eventually(lambda: are_clean(masters))


def test_a_loss_is_reported_once(api, masters, make, key):
    client, losses = api.client(masters), queue.Queue()
    block = api.block(make(client, ttl=HOUR, on_lost=lambda *told: losses.put(told)))
    lock = block.lock
    lost = api.start(lock.wait_lost)
    eventually(lambda: all(master.command("EXISTS", key) for master in masters))
    vacate(masters, key)
    assert not api.call(lock.extend)
    assert lost.result(HANG_S)
    assert losses.get(timeout=HANG_S) == (lock, "foreign")
    with pytest.raises(LockLost):
        block.leave()
    eventually(lambda: are_clean(masters))
    assert losses.empty()


@pytest.mark.extra
def test_each_kind_gets_a_deleted_key_repaired_with_quarantine_on(masters, make_client, make, key):
    client = make_client(masters, quarantine=True)
    client.enroll()
    with make(client, ttl=1500, wait=10_000) as lock:
        eventually(lambda: masters[0].command("DEL", key))
        eventually(lambda: masters[0].command("EXISTS", key))
        assert len({master.command("TYPE", key) for master in masters}) == 1
        assert lock.extend(60_000)
    eventually(lambda: are_clean(masters))


@pytest.mark.slow
def test_each_kind_is_renewed_while_other_code_keeps_the_gil(client, make, key):
    with make(client, ttl=1000) as lock:
        eventually(lambda: client.stats()["extended"])
        PyDLL(None).usleep(1_500_000)
        assert lock.held


@pytest.mark.extra
def test_a_waiter_acquires_when_the_key_of_a_dead_holder_expires(masters, client, make, key):
    occupy(masters, key, px=100)
    with make(client, wait=HANG_S * 1000) as lock:
        assert lock.held


@pytest.mark.extra
def test_max_hold_cancels_the_task(run, masters, make, key):
    async def main():
        async with ready(masters) as client:
            with pytest.raises(LockLost) as caught:
                async with make(client, ttl=ms(200), max_hold=200, wait=math.inf):
                    await asyncio.Future()
            assert caught.value.reason == "expired"
            assert not asyncio.current_task().cancelling()

    run(main())


@pytest.mark.extra
@pytest.mark.parametrize("contended", [False, True])
def test_a_cancellation_at_any_step_leaves_no_key_or_client_state(
    run, masters, make, key, contended
):
    async def use(client):
        async with make(client, ttl=HOUR, wait=math.inf):
            await asyncio.sleep(0)

    async def main():
        async with ready(masters) as client:
            for steps in range(20):
                task = asyncio.create_task(use(client))
                for _ in range(steps // 4):
                    await client.locked("elsewhere")
                for _ in range(steps % 4):
                    await asyncio.sleep(0)
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
                assert has_no_state(client)
            await soon(lambda: keys_of(masters) == [[key.encode()] * contended] * 3)

    if contended:
        occupy(masters, key)
    run(main())


@pytest.mark.extra
def test_an_interrupt_during_the_wait_leaves_no_key_or_client_state(masters, client, make, key):
    def interrupt(*_):
        if client.stats()["waiting"]:
            raise KeyboardInterrupt
        signal.setitimer(signal.ITIMER_REAL, 0.01)

    def wait():
        gc.disable()  # a finalizer could swallow the only interrupt, and the wait would never end
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.02)
        with pytest.raises(KeyboardInterrupt), make(client, ttl=HOUR, wait=math.inf):
            pass
        assert has_no_state(client)
        client.close()

    occupy(masters, key)
    in_child(wait)
    eventually(lambda: keys_of(masters) == [[key.encode()]] * 3)


@pytest.mark.extra
def test_close_makes_a_waiter_raise_closed_error_and_leaves_no_key(api, masters, make, key):
    client = api.client(masters)
    occupy(masters, key)
    block = api.block(make(client, ttl=HOUR, wait=math.inf))
    eventually(lambda: api.call(client.stats)["waiting"])
    api.close(client)
    with pytest.raises(ClosedError):
        block.leave()
    eventually(lambda: keys_of(masters) == [[key.encode()]] * 3)


@pytest.mark.extra
def test_each_kind_works_with_one_of_three_masters_down_and_raises_with_two(
    masters, client, make, key
):
    masters.kill(0)
    with make(client) as lock:
        assert lock.held
    masters.kill(1)
    for wait in 0, 30:
        with pytest.raises(NoQuorum), make(client, ttl=HOUR, wait=wait):
            pass
    eventually(lambda: are_clean(masters))


@pytest.mark.extra
def test_concurrent_callers_do_not_mistake_an_outage_for_contention(run, masters, make, key):
    async def main():
        async with ready(masters, warm=False, connect_timeout=30, master_timeout=30) as client:
            calls = [make(client, wait=0)(asyncio.sleep)(0) for _ in range(3)]
            return await asyncio.gather(*calls, return_exceptions=True)

    masters.pause(0)
    masters.pause(1)
    assert [type(error) for error in run(main())] == [NoQuorum] * 3


@pytest.mark.extra
def test_a_block_dropped_without_an_exit_leaves_no_client_state(client, make, key):
    make(client).__enter__()
    gc.collect()
    assert has_no_state(client)
