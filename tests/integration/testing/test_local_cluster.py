"""`LocalCluster` fails over although servers limit their elections, and briefly disagree."""

import pytest
from support.helpers import HOUR

from redlock_fast import Redlock
from redlock_fast.testing import LocalCluster, LocalMaster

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


def test_a_failover_waits_for_a_node_that_knows_no_owner_of_the_slot(monkeypatch):
    """That happens if the node hears of the demotion before it hears of the promotion."""

    def command(node, *words):
        if words == ("CLUSTER", "FAILOVER"):
            send(bystander, "CLUSTER", "DELSLOTS", send(node, "CLUSTER", "KEYSLOT", "a"))
        return send(node, *words)

    send = LocalMaster.command
    with LocalCluster(3, replicas=1) as servers:
        bystander, old = servers.nodes[0], servers.primary_of("a")
        assert bystander is not old
        monkeypatch.setattr(LocalMaster, "command", command)
        assert servers.failover("a") is not old
