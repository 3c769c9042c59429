"""The aioredlock drop-in keeps its lock through dead servers and calls that share an identifier."""

import asyncio
import logging
import time
from contextlib import asynccontextmanager, suppress

import pytest
import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff
from support.bridge import soon
from support.fakes import RESET
from support.helpers import (
    SLACK_MS,
    are_clean,
    calls_of,
    is_renewed,
    occupy,
    pttls_of,
    refresh_stats,
    values_of,
)

from redlock_fast._protocol.scripts import RENEW
from redlock_fast.compat import path_of
from redlock_fast.compat.aioredlock import Aioredlock, LockAcquiringError

both_paths = pytest.mark.parametrize("is_fast", [True, False], ids=["fast", "direct"])
USER = {"username": "locks", "password": "word"}


class Hooked(redis.asyncio.Redis):
    """Selects the direct path, as a tracer does, and awaits `before` ahead of each command."""

    before = None

    async def execute_command(self, *words, **options):
        if self.before:
            await self.before(words[0])
        return await super().execute_command(*words, **options)


@asynccontextmanager
async def manager_of(places, is_fast=False, ttl_s=10, **options):
    kind = redis.asyncio.Redis if is_fast else Hooked
    clients = [kind.from_url(each.url, **options) for each in places]
    manager = Aioredlock(clients, retry_count=1, internal_lock_timeout=ttl_s)
    assert path_of(manager).fast is is_fast
    try:
        yield manager
    finally:
        await manager.destroy()
        for client in clients:
            await client.connection_pool.disconnect()


async def stays_on(masters, seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        assert all(values_of(masters, "res"))
        await asyncio.sleep(0.02)


def before_first_set(client, action):
    """Await `action()` between the client's check for its token and its first SET."""

    async def before(command):
        if command == "SET":
            client.before = None
            await action()

    client.before = before


# -- renewal on the direct path ----------------------------------------------------------------


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_renewal_does_not_wait_for_a_failed_minority(masters, run, fault):
    async def main():
        retry = Retry(ConstantBackoff(0.1), 30)
        async with manager_of(masters, ttl_s=1, retry=retry) as manager:
            tasks = len(asyncio.all_tasks())
            lock = await manager.lock("res")
            getattr(masters, fault)(2)
            try:
                await stays_on(masters[:2], 2.5)
                assert lock.valid
                # The calls to that server end after one ttl. Each may need a second task.
                assert len(asyncio.all_tasks()) - tasks <= 1 + 2 * 4 + 2
            finally:
                (masters.restart if fault == "kill" else masters.resume)(2)
            await lock.release()
            assert are_clean(masters)

    run(main())


@pytest.mark.extra
@pytest.mark.timing
def test_renewal_reaches_a_server_that_takes_longer_than_the_pause_between_renewals(masters, run):
    async def main():
        async with manager_of(masters, ttl_s=3) as manager:
            masters[2].command("SCRIPT", "LOAD", RENEW.text)
            lock = await manager.lock("res")
            manager.redis_connections[2].before = lambda command: asyncio.sleep(1.3)
            await stays_on(masters, 4)
            assert lock.valid
            manager.redis_connections[2].before = None

    run(main())


def test_after_a_swallowed_cancellation_its_task_ends_and_the_lock_stays_renewed(masters, run):
    async def main():
        async with manager_of(masters[:1], ttl_s=1.2) as manager:
            tasks, client = asyncio.all_tasks(), manager.redis_connections[0]
            lock = await manager.lock("res")
            (renewal,) = asyncio.all_tasks() - tasks

            async def swallow(command):
                client.before = None
                renewal.cancel()
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0)

            client.before = swallow
            await soon(renewal.done)
            commands = []
            client.before = lambda command: asyncio.sleep(0, commands.append(command))
            await soon(lambda: commands)
            assert lock.valid
            await lock.release()
            await soon(lambda: asyncio.all_tasks() == tasks)

    run(main())


@pytest.mark.parametrize("is_first", [True, False], ids=["renewal first", "delete first"])
def test_a_released_lock_ignores_a_renewal_that_has_swallowed_its_cancellation(
    masters, run, caplog, is_first
):
    async def main():
        async with manager_of(masters[:1], ttl_s=1.2) as manager:
            tasks, client = asyncio.all_tasks(), manager.redis_connections[0]
            lock = await manager.lock("res")
            (renewal,) = asyncio.all_tasks() - tasks
            has_begun, is_released = asyncio.Event(), asyncio.Event()

            async def before(command):
                if asyncio.current_task() is not renewal:
                    await soon(lambda: renewal.done() or not is_first)
                elif not has_begun.is_set():
                    has_begun.set()
                    with suppress(asyncio.CancelledError):
                        await asyncio.Event().wait()
                    await soon(lambda: is_released.is_set() or is_first)

            client.before = before
            await has_begun.wait()
            await lock.release()
            is_released.set()
            await soon(lambda: asyncio.all_tasks() == tasks)
            assert not lock.valid
            assert "lost" not in caplog.text

    run(main())


def test_a_release_ends_the_calls_of_a_renewal_that_are_still_open(masters, run):
    async def main():
        async with manager_of(masters, ttl_s=1.2) as manager:
            tasks = asyncio.all_tasks()
            lock, slow, is_open = await manager.lock("res"), manager.redis_connections[2], []

            async def hang(command):
                slow.before = None
                is_open.append(asyncio.current_task())
                await asyncio.Event().wait()

            slow.before = hang
            await soon(lambda: is_open)
            await lock.release()
            await soon(lambda: asyncio.all_tasks() == tasks)
            assert is_open[0].cancelled()

    run(main())


@pytest.mark.extra
@pytest.mark.timing
def test_a_lock_is_reported_as_lost_if_only_a_minority_confirms_its_renewals(masters, run, caplog):
    async def main():
        async with manager_of(masters, ttl_s=1) as manager:
            lock = await manager.lock("res")
            masters.pause(1)
            masters.pause(2)
            try:
                await soon(lambda: "was lost (expired)" in caplog.text)
                assert not lock.valid
            finally:
                masters.resume(1)
                masters.resume(2)

    with caplog.at_level(logging.WARNING):
        run(main())


def test_renewal_on_one_server_needs_no_further_task_and_outlasts_an_error(masters, run):
    """Each further task takes turns of the event loop, which a busy loop may give too late."""

    async def main():
        async with manager_of(masters[:1], ttl_s=0.6) as manager:
            await manager.lock("res")
            tasks, senders = asyncio.all_tasks(), []

            async def note(command):
                senders.append(asyncio.current_task())
                if len(senders) == 1:
                    raise OSError("a hook has failed")

            manager.redis_connections[0].before = note
            await soon(lambda: len(senders) > 1)
            assert set(senders) <= tasks

    run(main())


# -- get_lock ----------------------------------------------------------------------------------


@both_paths
def test_extending_a_fetched_lock_does_not_shorten_it(masters, run, is_fast):
    async def main():
        async with manager_of(masters) as owner, manager_of(masters, is_fast) as helper:
            lock = await owner.lock("res", 60)
            # The second time, the helper knows the lock, but not the ttl that its owner has set.
            for seconds in 60, 600:
                await owner.extend(lock, seconds)
                fetched = await helper.get_lock("res", lock.id)
                assert seconds - 5 < fetched.lock_timeout <= seconds
                await fetched.extend()
                assert min(pttls_of(masters, "res")) > (seconds - 5) * 1000

    run(main())


@both_paths
@pytest.mark.parametrize("is_reached", [True, False])
@pytest.mark.parametrize("odd", [("EXPIRE", "res", 30), ("PERSIST", "res")], ids=["short", "none"])
def test_a_fetched_lock_ignores_a_server_that_missed_an_extension(
    masters, run, is_fast, is_reached, odd
):
    async def main():
        occupy(masters, "res")
        for master in masters:
            master.command("EXPIRE", "res", 60)
        masters[0].command(*odd)
        if not is_reached:
            masters.kill(2)
        async with manager_of(masters, is_fast) as helper:
            assert 55 < (await helper.get_lock("res", "rival")).lock_timeout <= 60

    run(main())


@both_paths
@pytest.mark.parametrize("change", [("PERSIST",), ("EXPIRE", 8)], ids=["no ttl", "short ttl"])
def test_a_fetched_lock_has_at_least_the_managers_own_timeout(masters, run, is_fast, change):
    async def main():
        occupy(masters, "res")
        for master in masters:
            master.command(change[0], "res", *change[1:])
        async with manager_of(masters, is_fast) as helper:
            assert (await helper.get_lock("res", "rival")).lock_timeout == 10

    run(main())


@both_paths
def test_get_lock_works_without_the_permission_for_pttl(masters, run, is_fast):
    async def main():
        occupy(masters, "res")
        for master in masters:
            master.command("ACL", "SETUSER", "locks", "on", ">word", "~*", "&*", "+@all", "-pttl")
        async with manager_of(masters, is_fast, **USER) as helper:
            fetched = await helper.get_lock("res", "rival")
            assert fetched.lock_timeout == 10
            await fetched.release()
            await soon(lambda: are_clean(masters))

    run(main())


def test_get_lock_works_on_a_server_that_cannot_describe_the_holder(masters, make_proxy, run):
    async def main():
        occupy(masters, "res")
        proxy = make_proxy(masters[0])
        proxy.down.change = lambda data: b"-ERR no\r\n" if data.endswith(b" other\r\n") else data
        async with manager_of([proxy], is_fast=True) as helper:
            assert (await helper.get_lock("res", "rival")).lock_timeout == 10

    run(main())


def test_no_further_script_is_needed_where_none_can_be_loaded(masters, make_proxy, run):
    """twemproxy closes the connection at SCRIPT LOAD. The fixture has loaded the usual scripts."""

    async def main():
        proxy = make_proxy(masters[0])
        proxy.up.change = lambda data: RESET if b"\r\nLOAD\r\n" in data else data
        async with manager_of([proxy]) as owner, manager_of([proxy]) as helper:
            await owner.lock("res", 60, "worker")
            with pytest.raises(LockAcquiringError):
                await helper.lock("res", 60, "other")
            await (await helper.get_lock("res", "worker")).release()
            assert are_clean(masters)

    run(main())


# -- calls with one identifier -----------------------------------------------------------------


@both_paths
@pytest.mark.sampled
@pytest.mark.timing
def test_a_second_call_with_a_timeout_does_not_end_the_renewal(masters, run, is_fast):
    async def main():
        async with manager_of(masters, is_fast, ttl_s=0.6) as manager:
            lock = await manager.lock("res")
            await soon(lambda: all(values_of(masters, "res")))
            assert await manager.lock("res", 0.05, lock.id) is lock
            assert lock.lock_timeout is None
            assert sorted(pttls_of(masters, "res"))[1] > 50
            await soon(is_renewed(masters[0], "res", 600))
            await stays_on(masters, 0.6)
            await manager.lock("res", 60, lock.id)
            assert sorted(pttls_of(masters, "res"))[1] > 60_000 - SLACK_MS

    run(main())


@both_paths
@pytest.mark.parametrize("timeouts", [(None, 60), (60, None), (60, None, 60)], ids=str)
def test_calls_at_once_share_one_renewed_lock_and_delete_no_key(masters, run, is_fast, timeouts):
    async def main():
        async with manager_of(masters, is_fast) as manager:
            await manager.lock("connects", 60)
            await soon(lambda: all(values_of(masters, "connects")))
            refresh_stats(masters)
            locks = await asyncio.gather(*[manager.lock("res", s, "worker") for s in timeouts])
            assert not any("del" in calls_of(master) for master in masters)
            assert all(lock is locks[0] for lock in locks)
            assert (locks[0].valid, locks[0].lock_timeout) == (True, None)

    run(main())


@pytest.mark.parametrize("count", [1, 3])
def test_an_attempt_shares_the_key_that_another_manager_has_just_set(masters, run, count):
    async def main():
        places = masters[:count]
        async with manager_of(places) as first, manager_of(places) as second:
            # With three servers, each manager sets the key on some of them.
            refused = second.redis_connections[: count // 2 + 1]
            checked, taken = asyncio.Barrier(len(refused) + 1), asyncio.Event()

            async def wait_for_first():
                await checked.wait()
                await taken.wait()

            for client in refused:
                before_first_set(client, wait_for_first)
            attempt = asyncio.create_task(second.lock("res", 60, "worker"))
            await checked.wait()
            await first.lock("res", 60, "worker")
            taken.set()
            await asyncio.wait([attempt])
            assert values_of(places, "res") == [b"worker"] * count
            assert attempt.result().valid

    run(main())


def test_a_refused_attempt_deletes_no_key_that_is_set_after_the_refusal(masters, run):
    async def main():
        occupy(masters[:2], "res")
        commands = []
        async with manager_of(masters) as manager:

            async def before_last(command):
                # Another task with this identifier follows the rival just before the deletes.
                commands.append(command)
                if len(commands) == 3 + 3 + 2 + 1:  # checks, SETs, checks of refusals, a delete
                    for master in masters[:2]:
                        master.command("SET", "res", "worker")

            for client in manager.redis_connections:
                client.before = before_last
            with pytest.raises(LockAcquiringError):
                await manager.lock("res", 60, "worker")
            assert values_of(masters, "res") == [b"worker", b"worker", None]

    run(main())


def test_an_attempt_whose_set_is_sent_twice_gets_the_lock(masters, make_proxy, run):
    async def main():
        proxy = make_proxy(masters[0])

        def lose_reply(data):
            if not values_of(masters[:1], "res")[0]:
                return data
            proxy.down.change = None
            return RESET

        proxy.down.change = lose_reply
        errors = {"retry_on_error": [redis.ConnectionError]}
        async with manager_of([proxy], retry=Retry(ConstantBackoff(0), 1), **errors) as manager:
            assert (await manager.lock("res", 60, "worker")).valid
            assert calls_of(masters[0])["set"] == 2

    refresh_stats(masters)
    run(main())


def test_a_key_with_the_identifier_on_a_minority_counts_as_a_vote(masters, run):
    async def main():
        masters[0].command("SET", "res", "worker", "PX", 5000)
        occupy(masters[2:], "res")
        async with manager_of(masters) as manager:
            assert (await manager.lock("res", 60, "worker")).valid
            assert values_of(masters, "res") == [b"worker", b"worker", b"rival"]
            assert min(pttls_of(masters, "res")) > 50_000

    run(main())


@pytest.mark.parametrize("is_own", [False, True], ids=["free", "own key"])
def test_a_refused_attempt_leaves_no_key_on_a_minority(masters, run, is_own):
    async def main():
        occupy(masters[:2], "res")
        if is_own:
            masters[2].command("SET", "res", "worker")
        async with manager_of(masters) as manager:
            with pytest.raises(LockAcquiringError):
                await manager.lock("res", 60, "worker")
            assert values_of(masters, "res") == [b"rival", b"rival", None]

    run(main())
