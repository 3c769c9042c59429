"""`LocalCluster` fails over although servers limit their elections, and briefly disagree."""

import shlex
import sys

import pytest
from support.helpers import HOUR

from redlock_fast import Redlock
from redlock_fast.testing import LocalCluster, LocalMaster, find_server
from redlock_fast.testing._cluster import _bus_args

pytestmark = [pytest.mark.extra, pytest.mark.versions]

# Imitates the rule of Redis 8.12. Older releases refuse the option, which they do not know.
REDIS_OF_VERSION = """
import os, sys

args, option = sys.argv[1:], "--cluster-bus-port-protected-mode"
if args == ["--version"]:
    print("Redis server v={version} sha=00000000:0")
    sys.exit()
if (option in args and args[args.index(option) + 1] == "no") != {is_protected}:
    sys.exit("bad configuration of the bus")
if option in args:
    del args[args.index(option) : args.index(option) + 2]
args += {needed_by_server}
os.execv({server!r}, [{server!r}, *args])
"""


@pytest.mark.parametrize(
    ("version", "is_protected"), [("8.8.0", False), ("8.12.2", True), ("10.0.0", True)]
)
def test_a_cluster_starts_on_a_redis_that_protects_its_bus(tmp_path, version, is_protected):
    text = REDIS_OF_VERSION.format(
        version=version,
        is_protected=is_protected,
        server=find_server(),
        needed_by_server=_bus_args(find_server()),
    )
    command = shlex.join([sys.executable, "-ISc", text])  # a #! line allows no space in its path
    (program := tmp_path / "redis-server").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    program.chmod(0o755)
    with LocalCluster(1, server=program) as servers, Redlock(servers.url) as client:
        assert client.acquire("job", HOUR)


def test_a_cluster_starts_on_servers_without_the_command_client():
    servers = LocalCluster(1, replicas=1, args=["--rename-command", "CLIENT", ""])
    with servers, Redlock(servers.url) as client:
        assert client.acquire("job", HOUR)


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
