"""A block that calls `uncancel` after a loss still obeys every other cancellation."""

import asyncio
import contextlib

import pytest
from support.bridge import ready

from redlock_fast import LockLost
from redlock_fast.testing import lose

KINDS = {
    "lock": lambda client: client.lock("a"),
    "group": lambda client: client.lock_all(["a", "b"]),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


async def clean_up_after_a_loss(context, before, during):
    """Lose the lock, await `before()`, call `uncancel`, and await `during()`."""
    async with context as lock:
        lose(lock)
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            await before()
            asyncio.current_task().uncancel()
            await during()
            raise


async def nothing():
    pass


@every_kind
@pytest.mark.parametrize("pause", [None, 0, 0.01])
@pytest.mark.parametrize("how", ["cancel", "timeout"])
def test_a_cancellation_right_after_uncancel_is_not_taken_for_the_loss(
    run, masters, make, pause, how
):
    async def work(client):
        async def stop():
            if how == "cancel":
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            else:
                limit.reschedule(0)
            await asyncio.Future()

        before = nothing if pause is None else lambda: asyncio.sleep(pause)
        async with asyncio.timeout(None) as limit:
            await clean_up_after_a_loss(make(client), before, stop)

    async def main():
        async with ready(masters) as client:
            with pytest.raises(asyncio.CancelledError if how == "cancel" else TimeoutError):
                await asyncio.create_task(work(client))

    run(main())


@every_kind
@pytest.mark.parametrize("earlier", [0, 1])
@pytest.mark.parametrize("during", [nothing, lambda: asyncio.sleep(0)], ids=["ends", "awaits"])
def test_the_block_raises_lock_lost_and_leaves_the_count_as_it_found_it(
    run, masters, make, earlier, during
):
    async def work(client):
        task = asyncio.current_task()
        if earlier:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Future()
        with pytest.raises(LockLost):
            await clean_up_after_a_loss(make(client), nothing, during)
        return task.cancelling()

    async def main():
        async with ready(masters) as client:
            assert await asyncio.create_task(work(client)) == earlier

    run(main())
