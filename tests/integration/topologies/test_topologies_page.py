"""Deploys the blocks of docs/operations/topologies.md, and maintains them as maintenance.md says.

A server that has missed a new certificate or password shows it only in the later failovers.
"""

import re
import shutil
import signal
from contextlib import suppress
from functools import partial

import pytest
import redis
from support.deployment import (
    FAILOVER_SCRIPT,
    NAMES,
    Block,
    blocks,
    checks_in,
    contest,
    section,
    several_machines,
)
from support.helpers import eventually
from support.rotations import change_certificates, change_the_password

from redlock_fast.compat.redis_lock import Lock

pytestmark = [pytest.mark.extra, pytest.mark.linux("a download of Redis 7.0")]

# How long servers may take to find each other and to synchronize.
SETTLING_S = 40


def prepare(site):
    for machine in site.servers:
        shutil.copy(site.client.root / "etc/locks/ca.pem", machine.root / "etc/locks")
        machine.follow(*blocks("topologies", "Prepare each server"))


def connect(site, export):
    """Follow steps 5 and 6 of production.md with another URL."""
    url = re.search("'(.*)'", export.text)[1]
    as_admin = re.sub("(?<=[/:=])locks(?=[:&-])", "admin", url)
    settings = blocks("production", "6.")[0]
    text = re.sub('masters = ".*"', f'masters = "{as_admin}"', settings.text)
    site.client.follow(export, settings._replace(text=text))
    assert site.client.shell("python app.py") == ""


def check_with_doctor(site):
    reports = site.doctor("--ignore failover")
    assert [*map(checks_in, reports)] == [set(), {"not-checked"}]
    assert all(f"servers checked: {len(site.servers)};" in report for report in reports)


def login_of(site):
    ca = str(site.client.root / "etc/locks/ca.pem")
    return {"username": "locks", "password": "locks-password", "ssl": True, "ssl_ca_certs": ca}


def check_a_drop_in(client):
    class ThroughTheClient(Lock):
        LUA_RELEASE_SCRIPT = f"{Lock.LUA_RELEASE_SCRIPT} -- overridden"

    with client:
        for kind in Lock, ThroughTheClient:
            with kind(client, "lock:drop-in", blocking_timeout=20):
                assert client.get("lock:drop-in")
            assert not client.get("lock:drop-in")


def is_primary(machine):
    return machine.command("INFO", "replication")["role"] == "master"


def is_online(replica):
    return replica.command("INFO", "replication").get("master_link_status") == "up"


def offset_of(machine):
    return machine.command("INFO", "replication")["master_repl_offset"]


def crash(locks, primary, replicas):
    """Kill a primary, and return the replica that takes over.

    The pages promise only locks that the replicas have. A recent renewal also leaves a busy machine
    more time for the failover, but less than the servers' default timeouts.
    """
    assert all(map(is_online, replicas))
    locks.await_renewal(primary)
    offset = offset_of(primary)
    eventually(lambda: min(map(offset_of, replicas)) >= offset)
    primary.stop(signal.SIGKILL)
    (successor,) = eventually(lambda: [*filter(is_primary, replicas)], SETTLING_S)
    return successor


def test_a_sentinel_set_keeps_its_locks_through_rotations_two_planned_failovers_and_a_crash(
    tmp_path, restart_limit
):
    def listed(machine, kind):
        rows = machine.command("SENTINEL", kind, "service", port=sentinel_port)
        return [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]

    def knows_all(machine):
        links = [(row["flags"], row["master-link-status"]) for row in listed(machine, "REPLICAS")]
        return links == [("slave", "ok")] * 2 and len(listed(machine, "SENTINELS")) == 2

    def has_settled():
        with suppress(redis.ConnectionError):
            return sum(map(is_online, site.servers)) == 2 and all(map(knows_all, site.servers))

    def start_sentinel(machine):
        def replies():
            with suppress(redis.ConnectionError):
                return machine.command("PING", port=sentinel_port)

        running[machine] = machine.spawn(site.program, *machine.placed(start).split())
        eventually(replies, 20)

    def restart_sentinels():
        for machine in site.servers:
            running[machine].terminate()
            running[machine].wait(20)
            start_sentinel(machine)

    running = {}
    replicaof, *files, export = blocks("topologies", "Sentinel")
    (start,) = re.findall("`redis-server (.*?)`", section("topologies", "Sentinel"))
    (failover,) = blocks("maintenance", "A planned Sentinel failover")
    with several_machines(tmp_path, 3) as site:
        sentinel_port, primary = 20_000 + site.port, site.servers[0]
        prepare(site)
        for machine in site.servers:
            machine.follow(*files, *[replicaof] * (machine is not primary))
            machine.start()
        for machine in site.servers:
            start_sentinel(machine)
        eventually(has_settled, SETTLING_S)
        restart_limit()
        connect(site, export)
        check_with_doctor(site)
        sentinels = [(machine.address, sentinel_port) for machine in site.servers]
        group = redis.Sentinel(sentinels, sentinel_kwargs=login_of(site), **login_of(site))
        for sentinel in group.sentinels:
            site.stack.callback(sentinel.close)
        check_a_drop_in(group.master_for("service"))
        site.client.follow(Block("file", "failover.py", FAILOVER_SCRIPT))
        with contest(site.urls) as locks:
            restart_limit()
            change_certificates(site, [site.port, sentinel_port], restart_sentinels)
            change_the_password(site, [site.port, sentinel_port])
            restart_sentinels()  # their open connections would hide an old password
            locks.check([primary])
            eventually(has_settled, SETTLING_S)
            connect(site, export)
            check_with_doctor(site)
            for runs_doctor in True, False:
                restart_limit()
                old = primary
                site.client.follow(failover)
                (primary,) = filter(is_primary, site.servers)
                assert primary is not old
                if runs_doctor:  # it may also find replicas that are still synchronizing
                    report = site.client.run("redlock-fast doctor --config /etc/locks/admin.toml")
                    assert checks_in(report.stdout) & {"failover", "second-primary"} == {"failover"}
                old.stop(signal.SIGTERM)
                old.start()
                assert not is_primary(old)
                locks.check([primary])
                eventually(has_settled, SETTLING_S)
            restart_limit()
            replicas = [machine for machine in site.servers if machine is not primary]
            primary = crash(locks, primary, replicas)
            locks.check([primary])


def test_a_cluster_keeps_its_locks_through_rotations_two_planned_failovers_and_a_crash(
    tmp_path, restart_limit
):
    def shard_of(name):
        """Return the name's primary and its replicas."""
        slot = witness.command("CLUSTER", "KEYSLOT", name)
        (nodes,) = (
            row[2:] for row in witness.command("CLUSTER", "SLOTS") if row[0] <= slot <= row[1]
        )
        return [by_address[node[0]] for node in nodes]

    def has_settled():
        # A node lists a replica only after it has heard that this has data.
        tables = [machine.command("CLUSTER", "SLOTS") for machine in site.servers]
        return all([len(row) for row in table] == [4] * 3 for table in tables)

    def fail_over_to(replica):
        return site.client.run(failover.text.replace("10.0.0.4", replica.address)).returncode

    *settings, create, export = blocks("topologies", "Cluster")
    (failover,) = blocks("maintenance", "A planned Cluster failover")
    with several_machines(tmp_path, 6) as site:
        by_address = {machine.address: machine for machine in site.servers}
        witness = site.servers[0]
        prepare(site)
        for machine in site.servers:
            machine.follow(*settings)
            machine.start()
        site.client.follow(create)
        eventually(lambda: sum(map(is_online, site.servers)) == 3, SETTLING_S)
        restart_limit()
        connect(site, export)
        check_a_drop_in(redis.RedisCluster(witness.address, site.port, **login_of(site)))
        with contest(site.urls) as locks:
            eventually(has_settled, SETTLING_S)
            check_with_doctor(site)
            restart_limit()
            change_certificates(site, [site.port])
            change_the_password(site, [site.port])
            connect(site, export)
            check_with_doctor(site)
            primary, replica = shard_of(NAMES[-1])
            witness = next(
                each for each in site.servers if each is not primary and is_primary(each)
            )
            slot = primary.command("CLUSTER", "KEYSLOT", NAMES[-1])
            witness.command(
                "CLUSTER", "SETSLOT", slot, "IMPORTING", primary.command("CLUSTER", "MYID")
            )
            assert fail_over_to(replica) != 0
            witness.command("CLUSTER", "SETSLOT", slot, "STABLE")
            for _ in range(2):
                restart_limit()
                assert is_primary(primary)
                assert fail_over_to(replica) == 0
                eventually(partial(is_online, primary), SETTLING_S)
                primary, replica = replica, primary
                replica.stop(signal.SIGTERM)
                # This delays its synchronization until the failover has been refused.
                primary.command("CONFIG", "SET", "repl-diskless-sync-delay", 1000)
                replica.start()
                assert fail_over_to(replica) != 0
                primary.command("CONFIG", "SET", "repl-diskless-sync-delay", 0)
                eventually(partial(is_online, replica), SETTLING_S)
                eventually(has_settled, SETTLING_S)
                locks.check([primary])
            restart_limit()
            successor = crash(locks, primary, [replica])
            locks.check([successor])
