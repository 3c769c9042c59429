"""`try_lock`: work that is skipped if its lock is held."""

import pytest
from support.helpers import HOUR

from redlock_fast import LockLost, NoQuorum, NotAcquired
from redlock_fast.testing import lose


def test_a_try_lock_block_gets_the_lock_if_free_and_none_if_held(api, masters):
    client = api.client(masters)
    first = api.block(client.try_lock("job"))
    assert first.lock.held
    context = client.try_lock("job")
    for _ in range(2):
        skipped = api.block(context)
        assert skipped.lock is None
        skipped.leave()
    assert first.lock.held
    api.call(lose, first.lock)
    with pytest.raises(LockLost) as caught:
        first.leave()
    assert (caught.value.resource, caught.value.reason) == ("job", "foreign")


def test_a_decorated_function_is_skipped_if_held_but_an_inner_not_acquired_propagates(api, masters):
    client, calls = api.client(masters), []
    assert api.call(api.decorated, client.try_lock("job"), lambda: 7) == 7
    held = api.call(client.acquire, "job", HOUR)
    assert api.call(api.decorated, client.try_lock("job"), lambda: calls.append(1)) is None
    assert calls == []
    with pytest.raises(NotAcquired, match=held.resource):
        api.call(
            api.within,
            client.try_lock("outer"),
            lambda: api.within(client.lock("job", wait=0), int),
        )


def test_try_lock_raises_no_quorum_in_an_outage(api, masters):
    client = api.client(masters)
    masters.kill(0)
    masters.kill(1)
    with pytest.raises(NoQuorum):
        api.call(api.within, client.try_lock("job"), int)
