"""`LocalCluster` fails over one shard repeatedly, although servers limit their elections."""

import pytest
from support.helpers import HOUR

from redlock_fast import Redlock
from redlock_fast.testing import LocalCluster

pytestmark = [pytest.mark.extra, pytest.mark.versions]


def test_one_shard_fails_over_three_times_in_a_row_and_keeps_its_lock():
    with LocalCluster(3, replicas=1) as servers, Redlock(servers.url) as client:
        lock = client.acquire("job", HOUR)
        for _ in range(3):
            old = servers.primary_of("job")
            new = servers.failover("job")
            assert new is not old
            assert new.command("GET", "job") == lock.token.encode()
        assert lock.release()
