"""`lock_all()` acquires either all of its names or none of them."""

import asyncio
import itertools
import math

import pytest
from support.bridge import ready, soon
from support.facades import HANG_S
from support.helpers import HOUR, are_clean, eventually, keys_of, occupy, vacate, values_of

from redlock_fast import LockLost, NotAcquired


def test_free_names_are_granted_by_one_round(client):
    with client.lock_all(iter(["b", "a", b"a", "b"])) as group:
        assert list(group.locks) == ["b", "a", b"a"]
        assert group.locks["a"] is group.locks[b"a"]
        assert group.locks["a"]._hold.acquire_round is group.locks["b"]._hold.acquire_round
        assert group.locks["a"].extend(HOUR)
        assert 0 < group.remaining() < 10_000
        assert not group.wait_lost(0)
        with pytest.raises(TypeError, match="group"):
            group.detach()
        assert group.release()
        assert not group


def test_lock_all_rejects_invalid_names_and_can_derive_names_from_call_arguments(client):
    for names, error in ("ab", TypeError), ([], ValueError), ([1], TypeError), ([""], ValueError):
        with pytest.raises(error):
            client.lock_all(names)

    @client.lock_all(lambda source, target: [source, target])
    def transfer(source, target):
        return client.locked(source), client.locked(target)

    assert transfer("b", target="a") == (True, True)


def test_lock_all_raises_not_acquired_and_keeps_no_key_if_one_name_is_held(masters, client):
    occupy(masters, "b")
    for wait in 0, 20:
        with pytest.raises(NotAcquired, match="'b'"), client.lock_all([*"abc"], HOUR, wait=wait):
            pass
        eventually(lambda: keys_of(masters) == [[b"b"]] * 3)


@pytest.mark.parametrize("wait", [0, 200])
def test_not_acquired_has_the_servers_reply_for_the_held_name(masters, make_client, wait):
    occupy(masters, "b")
    client = make_client([masters[0]])
    with pytest.raises(NotAcquired) as caught, client.lock_all(["b"], wait=wait):
        pass
    assert [report.outcome for report in caught.value.reports] == ["taken"]


def test_groups_that_list_the_same_names_in_any_order_do_not_deadlock(api, masters):
    clients = itertools.cycle([api.client(masters), api.client(masters)])
    orders = [*itertools.permutations("abc", 2), *itertools.permutations("abc")]
    contexts = [next(clients).lock_all(names, HOUR, wait=math.inf) for names in orders]
    for call in [api.start(api.within, context, bool) for context in contexts]:
        call.result(HANG_S)
    eventually(lambda: are_clean(masters))


@pytest.mark.extra
def test_earlier_names_are_renewed_during_the_wait_and_acquired_again_if_lost(api, masters):
    client = api.client(masters)
    occupy(masters, "b")
    block = api.block(client.lock_all([*"abc"], 1500, wait=math.inf, renew=False))
    eventually(lambda: api.call(client.stats)["extended"])
    assert values_of(masters, "c") == [None] * 3
    occupy(masters, "a")
    eventually(lambda: api.call(client.stats)["lost"])
    vacate(masters, "a")
    vacate(masters, "b")
    assert all(api.call(client.owned, lock) for lock in block.lock.locks.values())
    block.leave()


def test_each_name_gets_a_growing_fence(masters, make_client):
    client = make_client(masters, quarantine=True)
    client.enroll()
    fences = []
    for _ in range(2):
        with client.lock_all(["a", "b"], fence=True, wait=10_000) as group:
            fences.append([lock.fence for lock in group.locks.values()])
    assert all(0 < first < second for first, second in zip(*fences, strict=True))


@pytest.mark.parametrize("stop_first", [False, True])
def test_a_loss_calls_on_lost_of_both_the_member_and_its_group(api, masters, stop_first):
    told = set()
    client = api.client(masters)
    block = api.block(client.lock_all([*"ab"], HOUR, on_lost=lambda *_: told.add("group")))
    member = block.lock.locks["a"]
    if stop_first:
        api.call(client.stop_renewal, member)
    api.call(client.start_renewal, member, on_lost=lambda *_: told.add("member"))
    occupy(masters, "a")
    assert api.call(member.extend) is False
    eventually(lambda: told == {"group", "member"})
    with pytest.raises(LockLost):
        block.leave()


def test_losing_two_members_cancels_the_task_once_and_keeps_the_third_until_exit(run, masters):
    losses = []

    async def on_lost(group, reason):
        losses.append(reason)

    async def work(client):
        async with client.lock_all([*"abc"], HOUR, on_lost=on_lost) as group:
            await soon(lambda: all(values_of(masters, "c")))
            vacate(masters, "a")
            vacate(masters, "b")
            try:
                await group.extend()
                await asyncio.Future()
            finally:
                assert await client.owned(group.locks["c"])
                assert asyncio.current_task().cancelling() == 1

    async def main():
        async with ready(masters) as client:
            with pytest.raises(LockLost):
                await work(client)
            await soon(lambda: are_clean(masters))

    run(main())
    assert losses == ["foreign"]


@pytest.mark.parametrize("inside", [False, True])
def test_a_loss_cancels_the_group_block_during_or_after_a_nested_block_of_a_member(
    run, masters, inside
):
    async def lose_b(group):
        await soon(lambda: all(values_of(masters, "b")))
        vacate(masters, "b")
        await group.locks["b"].extend()
        await asyncio.sleep(30)
        pytest.fail("the block was not cancelled")

    async def work(client):
        async with client.lock_all(["a", "b"], HOUR) as group:
            async with group.locks["a"]:
                if inside:
                    await lose_b(group)
            await lose_b(group)

    async def main():
        async with ready(masters) as client:
            with pytest.raises(LockLost) as raised:
                await work(client)
            assert raised.value.reason == "foreign"

    run(main())
