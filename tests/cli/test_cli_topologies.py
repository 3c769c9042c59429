"""The command line on a Sentinel set and on a Cluster."""

import re
import subprocess

import pytest
from support.command_line import PROGRAM, cli
from support.helpers import HOUR, eventually

from redlock_fast.testing import LocalCluster, LocalSentinel

__all__ = ["cli"]  # marks the imported fixture as used

pytestmark = pytest.mark.extra

GOOD = ["--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "256mb"]


def findings(cli, url, settings=""):
    return {f["check"]: f["masters"] for f in cli([url], "doctor", "--json", file=settings)[1]}


def is_online(replica):
    return b"master_link_status:up" in replica.command("INFO", "replication")


def test_doctor_finds_misconfigured_and_dead_nodes_of_a_cluster(cli, tmp_path):
    with LocalCluster(3, args=GOOD, password="tulip") as cluster:
        url, node = cluster.url, cluster.nodes[2]
        assert findings(cli, url) == {}
        with cluster.migrating("res"):
            words = ["run", "--config", tmp_path / "locks.toml", "res", "--", "true"]
            subprocess.run([*PROGRAM, *words], check=True, timeout=60)
        for plain in cluster.nodes:
            assert "cluster" in findings(cli, plain.url)
            assert cli([plain.url], "masters")[0] == 69
        node.command("CONFIG", "SET", "cluster-require-full-coverage", "yes")
        node.command("ACL", "SETUSER", "default", "-asking")
        assert findings(cli, url) == {
            "full-coverage": [node.address],
            "permissions": [node.address],
        }
        for finding in cli([url], "doctor", "--json")[1]:
            node.command(*finding["remedy"].split())
        assert findings(cli, url) == {}
        node.kill()
        assert findings(cli, url) == {"no-locks": [node.address]}
        assert cli([url], "masters")[0] == 69


def test_doctor_finds_failover_risk_and_a_dead_majority_in_a_sentinel_set(cli):
    with LocalSentinel(args=GOOD, password="tulip") as servers:
        url, quarantine = servers.url, "quarantine = true"
        assert findings(cli, url) == {"failover": [servers.primary.address]}
        assert cli([url], "enroll", file=quarantine)[0] == 0
        assert findings(cli, url, quarantine) == {}
        servers.sentinels.kill(0)
        servers.sentinels.kill(1)
        assert set(findings(cli, url, quarantine)) == {"no-locks"}
        servers.sentinels.kill(2)
        assert cli([url], "status", "res")[0] == 69


@pytest.mark.parametrize("sharded", [False, True], ids=["sentinel", "cluster"])
def test_doctor_reports_a_misconfigured_replica_and_its_remedies_make_failover_work(cli, sharded):
    with LocalCluster(3, 1, args=GOOD) if sharded else LocalSentinel(args=GOOD) as servers:
        url, nodes = servers.url.replace("//", "//app:tulip@"), list(servers.nodes)
        primaries = servers.primaries if sharded else [servers.primary]
        replicas = [node for node in nodes if node not in primaries]
        addresses = {node.address for node in replicas}
        user = "ACL", "SETUSER", "app", "on", ">tulip", "~*", "&*", "+@all"

        def found():
            rows = findings(cli, url).items()
            return {check: set(masters) for check, masters in rows if check != "failover"}

        for node in primaries:
            node.command(*user)
        eventually(lambda: found() == {"replica-access": addresses})
        report = cli([url], "doctor")[1]
        assert "WRONGPASS" in report
        assert f"{replicas[0].address} (replica)" in report
        for node in replicas:
            node.command(*user, "-set", "-evalsha", "-cluster")
            node.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        assert found() == {"permissions": addresses, "eviction": addresses}
        for finding in cli([url], "doctor", "--json", "--ignore", "failover")[1]:
            for node in replicas:
                node.command(*finding["remedy"].split())
        assert found() == {}
        servers.failover(*["res"] * sharded)
        eventually(lambda: cli([url], "masters")[0] == 0)


@pytest.mark.parametrize("sharded", [False, True], ids=["sentinel", "cluster"])
def test_doctor_warns_of_a_replica_that_has_lost_its_link(cli, sharded):
    settings = {"args": GOOD, "password": "tulip"}
    with LocalCluster(1, 1, **settings) if sharded else LocalSentinel(**settings) as servers:
        primary, replica = servers.nodes
        assert set(findings(cli, servers.url)) == {"failover"}
        replica.command("CONFIG", "SET", "masterauth", "")
        primary.command("CLIENT", "KILL", "TYPE", "replica")
        eventually(lambda: not is_online(replica))
        status, found, _ = cli([servers.url], "doctor", "--json", "--ignore", "failover")
        assert status == 1
        assert [(f["check"], f["masters"]) for f in found] == [("replica-link", [replica.address])]
        replica.command("CONFIG", "SET", "masterauth", "tulip")
        eventually(lambda: is_online(replica), 20)
        assert set(findings(cli, servers.url)) == {"failover"}


def test_doctor_warns_of_a_listed_replica_that_is_a_primary(cli):
    with LocalSentinel(args=GOOD) as servers:
        primary, replica = servers.nodes
        replica.command("ACL", "SETUSER", "default", "-slaveof")  # the Sentinels would demote it
        replica.command("REPLICAOF", "NO", "ONE")
        status, found, _ = cli([servers.url], "doctor", "--json", "--ignore", "failover")
        assert status == 1
        assert [(f["check"], f["masters"]) for f in found] == [
            ("second-primary", [replica.address])
        ]
        replica.command("REPLICAOF", "127.0.0.1", primary.port)
        eventually(lambda: is_online(replica), 20)
        assert set(findings(cli, servers.url)) == {"failover"}


def test_a_new_primary_that_a_sentinel_still_lists_as_a_replica_is_no_second_primary(cli):
    def listed():
        rows = sentinel.command("SENTINEL", "REPLICAS", servers.service)
        fields = [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]
        return {int(row[b"port"]): row[b"slave-priority"] for row in fields}

    with LocalSentinel(2, 1, args=GOOD) as servers:
        (old, new, slow), (sentinel,) = servers.nodes, servers.sentinels
        # The failover ends only when this replica follows the new primary.
        slow.command("CONFIG", "SET", "replica-priority", 0)
        slow.command("ACL", "SETUSER", "default", "-slaveof")
        eventually(lambda: listed()[slow.port] == b"0", 20)
        for limit in "failover-timeout", "down-after-milliseconds":
            sentinel.command("SENTINEL", "SET", servers.service, limit, HOUR)
        assert servers.failover() is new
        old.command("REPLICAOF", "127.0.0.1", new.port)
        assert findings(cli, servers.url).keys() <= {"failover"}
        assert new.port in listed()


def test_doctor_warns_of_a_clusters_replica_that_has_never_had_a_link(cli):
    args = [*GOOD, "--cluster-require-full-coverage", "no"]
    with (
        LocalCluster(1, 0, args=args, password="tulip") as cluster,
        LocalCluster(1, 0, args=[*args, "--masterauth", "wrong"], password="tulip") as spare,
    ):
        (primary,), (replica,) = cluster.nodes, spare.nodes
        primary_id = primary.command("CLUSTER", "MYID")
        replica.command("CLUSTER", "RESET", "HARD")
        bus = re.search(rb"@(\d+)", primary.command("CLUSTER", "NODES"))[1]
        replica.command("CLUSTER", "MEET", "127.0.0.1", primary.port, bus)
        eventually(lambda: primary_id in replica.command("CLUSTER", "NODES"), 20)
        replica.command("CLUSTER", "REPLICATE", primary_id)
        eventually(lambda: b"slave " + primary_id in primary.command("CLUSTER", "NODES"), 20)
        assert findings(cli, cluster.url) == {"replica-link": [replica.address]}
        replica.command("CONFIG", "SET", "masterauth", "tulip")
        eventually(lambda: is_online(replica), 20)
        # CLUSTER SLOTS lists a replica only after it has heard that this has data.
        primary.command("SET", "witness", 1)
        eventually(lambda: len(primary.command("CLUSTER", "SLOTS")[0]) == 4, 20)
        assert set(findings(cli, cluster.url)) == {"failover"}


@pytest.mark.parametrize(
    ("sharded", "settings", "rules"),
    [
        (True, "", "+cluster|slots"),
        (False, "", "+sentinel|master +sentinel|get-master-addr-by-name"),
        (
            False,
            "quarantine = true",
            "+sentinel|master +sentinel|get-master-addr-by-name +sentinel|myid",
        ),
    ],
)
def test_doctor_names_the_permissions_of_a_refused_lookup(cli, sharded, settings, rules):
    with LocalCluster(1, 0) if sharded else LocalSentinel() as servers:
        if sharded:
            seeds, url = servers.nodes, servers.url.replace("//", "//app:tulip@")
        else:
            login = "sentinel_username=app&sentinel_password=tulip"
            seeds, url = servers.sentinels, f"{servers.url}?{login}"
        for seed in seeds:
            denied = "-cluster" if sharded else "-sentinel"
            seed.command("ACL", "SETUSER", "app", "on", ">tulip", "~*", "&*", "+@all", denied)
        status, (finding,), _ = cli([url], "doctor", "--json", "--ignore=failover", file=settings)
        assert (status, finding["check"]) == (69, "no-locks")
        _, command = finding["remedy"].splitlines()
        assert command == f"ACL SETUSER app {rules}"
        for seed in seeds:
            seed.command(*command.split())
        assert "no-locks" not in findings(cli, url, settings)


def test_doctor_suggests_quarantine_only_if_the_sentinel_set_meets_its_requirements(cli):
    def report(url):
        status, text, _ = cli([url], "doctor")
        assert status == 1
        return text

    def forbid(command):
        """Deny one SENTINEL subcommand.

        The others stay allowed, because the Sentinels also contact each other as this user.
        """
        for sentinel in servers.sentinels:
            sentinel.command("ACL", "SETUSER", "default", "-sentinel", *sorted(allowed - {command}))

    words = "master get-master-addr-by-name is-master-down-by-addr myid replicas"
    allowed = {f"+sentinel|{word}" for word in words.split()}
    with LocalSentinel(args=GOOD) as servers:
        assert "quarantine=True in all clients, with all Sentinels" in report(servers.url)
        one = f"redis+sentinel://{servers.sentinels[0].address}/{servers.service}"
        assert "quarantine=True" not in report(one)
        servers.nodes[1].command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        assert "quarantine=True" not in report(servers.url)
        forbid("+sentinel|replicas")
        text = report(servers.url)
        assert "not checked: its replicas" in text
        assert "once each replica has noeviction" in text
        servers.nodes[1].command("CONFIG", "SET", "maxmemory-policy", "noeviction")
        forbid("+sentinel|myid")
        assert "quarantine=True" not in report(servers.url)


def lookup_findings(cli, url):
    """Return the findings on the permissions for lookups, which must not change the exit status."""
    found = [row for row in cli([url], "doctor", "--json")[1] if row["check"].endswith("-lookups")]
    assert all(row["severity"] == "note" for row in found)
    return [(row["masters"], row["remedy"]) for row in found]


@pytest.mark.parametrize(("named", "lacks"), [(1, "+info +sentinel|sentinels"), (3, "+info")])
def test_doctor_names_the_sentinels_that_deny_the_commands_of_tls_lookups(
    cli, certs, make_tls_front, named, lacks
):
    def url(ports, options=""):
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports[:named])
        login = "sentinel_username=app&sentinel_password=tulip"
        return f"redis+sentinel://{hosts}/{servers.service}?{login}{options}"

    rules = "on >tulip +sentinel|master +sentinel|get-master-addr-by-name"
    with LocalSentinel() as servers:
        strict, *others = servers.sentinels
        strict.command("ACL", "SETUSER", "app", *rules.split())
        for sentinel in others:
            sentinel.command("ACL", "SETUSER", "app", *rules.split(), "+info")
        ports = [make_tls_front(sentinel).port for sentinel in servers.sentinels]
        with_tls = url(ports, f"&ssl=false&sentinel_ssl=true&ssl_ca_certs={certs.ca}")
        remedy = f"ACL SETUSER app {lacks}"
        assert lookup_findings(cli, with_tls) == [([f"127.0.0.1:{ports[0]}"], remedy)]
        assert lookup_findings(cli, url(servers.sentinels.ports)) == []
        strict.command(*remedy.split())
        assert lookup_findings(cli, with_tls) == []


def test_doctor_names_the_permissions_that_a_client_needs_to_hear_of_a_failover(cli):
    def remedies():
        _, found, _ = cli([url], "doctor", "--json", "--ignore=failover")
        return [each["remedy"] for each in found if each["check"] == "sentinel-notices"]

    rules = "on >tulip resetchannels +sentinel|master +sentinel|get-master-addr-by-name"
    channels = "&+promoted-slave &+selected-slave &+switch-master &-failover-abort-slave-timeout"
    with LocalSentinel() as servers:
        url = f"{servers.url}?sentinel_username=app&sentinel_password=tulip"
        for sentinel in servers.sentinels:
            sentinel.command("ACL", "SETUSER", "app", *rules.split())
        (remedy,) = remedies()
        assert remedy == f"ACL SETUSER app +info +subscribe +unsubscribe {channels}"
        for sentinel in servers.sentinels:
            sentinel.command(*remedy.split())
        assert remedies() == []


def test_doctor_names_the_cluster_nodes_that_deny_the_commands_of_tls_lookups(
    cli, certs, make_tls_front
):
    with LocalCluster(1, 0) as cluster:
        (node,) = cluster.nodes
        rules = "on >tulip ~* &* +@all -info -cluster +cluster|slots"
        node.command("ACL", "SETUSER", "app", *rules.split())
        assert lookup_findings(cli, cluster.url.replace("//", "//app:tulip@")) == []
        front = make_tls_front(node)
        node.command("CONFIG", "SET", "cluster-announce-port", front.port)
        eventually(lambda: node.command("CLUSTER", "SLOTS")[0][2][1] == front.port)
        address = f"127.0.0.1:{front.port}"
        url = f"rediss+cluster://app:tulip@{address}?ssl_ca_certs={certs.ca}"
        remedy = "ACL SETUSER app +info +cluster|info"
        assert lookup_findings(cli, url) == [([address], remedy)]
        node.command(*remedy.split())
        assert lookup_findings(cli, url) == []
