"""Every kind of lock behind Sentinel, and on a Cluster, where its keys are in different slots."""

import math

import pytest
from support.helpers import HOUR, eventually

from redlock_fast.testing import LocalCluster, LocalSentinel

pytestmark = pytest.mark.extra


@pytest.fixture(scope="module", params=[LocalSentinel, LocalCluster])
def topology(request):
    with request.param() as started:
        yield started


def test_each_lock_kind_blocks_a_rival_until_release_on_sentinel_and_cluster(topology, api):
    one, other = (api.client([topology], retry_delay=1000 * HOUR) for _ in range(2))
    options = {"ttl": HOUR, "wait": math.inf}
    for contexts, blocked in (
        ([one.lock_all([*"abcdef"], **options)], other.lock_all([*"gfb0"], **options)),
        ([one.semaphore("s", 4, **options) for _ in range(4)], other.semaphore("s", 4, **options)),
        ([one.read_lock("r", **options) for _ in range(2)], other.write_lock("r", **options)),
        ([one.lock("w", reentrant=True, **options)], other.read_lock("w", **options)),
    ):
        holders = [api.block(context) for context in contexts]
        assert all(holder.lock for holder in holders)
        waiter = api.block(blocked)
        eventually(lambda: api.call(other.stats)["waiting"])
        assert all(api.call(holder.lock.extend) for holder in holders)
        assert not waiter.entered.done()
        for holder in holders:
            holder.leave()
        assert waiter.lock
        waiter.leave()
