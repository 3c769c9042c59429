"""A lock that has ended cannot extend, release or otherwise affect the next holder's lock."""

import math

import pytest
from support.facades import HANG_S
from support.helpers import HOUR, eventually, ms, pttls_of, vacate, values_of

from redlock_fast import LockEnded, LockLost


def pass_on(api, client, first, end):
    """End `first` while another caller of its client waits. Returns that caller's lock."""
    waiter = api.start(client.acquire, first.resource, HOUR, wait=math.inf)
    eventually(lambda: waiter.done() or api.call(client.stats)["waiting"])
    end()
    return waiter.result(HANG_S)


def assert_powerless(api, masters, client, old, new):
    name, token = old.resource, old.token
    assert token == old.token != new.token
    assert len(bytes.fromhex(token)) == 20
    for each in client, api.client(masters):
        with pytest.raises(LockEnded):
            api.call(api.within, each.adopted_lock(name, token, 1000, wait=5000), pytest.fail)
        assert not api.call(each.release_token, name, token)
    assert not api.call(old.extend, 1000)
    assert api.call(client.extend_many, [old], 1000) == [False]
    assert not api.call(client.owned, old)
    assert not api.call(old.release)
    assert api.call(client.release_many, [old]) == [False]
    api.call(client.stop_renewal, old)
    for call in [old.detach], [client.start_renewal, old], [api.within, old, pytest.fail]:
        with pytest.raises((ValueError, LockLost)):
            api.call(*call)
    assert api.get(new, "held")
    assert values_of(masters, name).count(new.token.encode()) >= 2
    assert sorted(pttls_of(masters, name))[1] > HOUR / 2


@pytest.mark.parametrize("how", ["release", "unconfirmed", "block"])
def test_a_lock_handed_over_locally_cannot_affect_the_next_holder(api, masters, how):
    client = api.client(masters)

    def hand_over():
        if how == "block":
            block = api.block(client.lock("job", HOUR))
            old, end = block.lock, block.leave
        else:
            old = api.call(client.acquire, "job", HOUR)
            end = lambda: api.call(old.release, confirm=how == "release")  # noqa: E731
        new = pass_on(api, client, old, end)
        if api.call(client.stats)["handovers"]:
            return old, new
        # Only a recently acquired lock passes directly to a waiter. This one was too old, so retry.
        api.call(new.release)
        return None

    old, new = eventually(hand_over, HANG_S)
    assert old.token.encode() not in values_of(masters, "job")
    assert_powerless(api, masters, client, old, new)


@pytest.mark.parametrize("how", ["token read", "adopted", "batch", "by token", "expired", "lost"])
def test_a_released_expired_lost_or_detached_lock_cannot_affect_the_next_holder(api, masters, how):
    client = api.client(masters)
    old = holder = api.call(client.acquire, "job", HOUR)
    if how == "token read":
        assert old.token
    elif how == "adopted":
        block = api.block(client.adopted_lock("job", api.call(old.detach), HOUR))
        holder = block.lock

    def end():
        if how == "batch":
            api.call(client.release_many, [old])
        elif how == "by token":
            api.call(client.release_token, "job", old.token)
        elif how == "expired":
            api.call(old.extend, ms(50))
        elif how == "lost":
            vacate(masters, "job")
            api.call(old.extend)
        elif how == "adopted":
            block.leave()
        else:
            api.call(old.release)

    assert_powerless(api, masters, client, old, pass_on(api, client, holder, end))
