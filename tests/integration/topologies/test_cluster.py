"""A Cluster as a master, on real servers."""

import ctypes
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, takewhile

import pytest
import redis.asyncio
import valkey.asyncio
from support.helpers import HOUR, are_clean, calls_of, eventually, ms, outcomes, pair, state_of

from redlock_fast import ConfigurationError, NoQuorum, Redlock
from redlock_fast._io.lookups.discovery.cluster import find_slots
from redlock_fast.testing import LocalCluster

NAMES = [f"order:{i}" for i in range(60)]


@pytest.fixture(scope="module")
def running():
    with LocalCluster(3, password="tulip", args=["--cluster-node-timeout", "60000"]) as servers:
        yield servers


@pytest.fixture
def cluster(running):
    yield running
    running.heal()
    for node in running.nodes:
        node.flush()
        node.command("CONFIG", "RESETSTAT")


@pytest.fixture
def client(cluster, make_client):
    return make_client([cluster])


@pytest.mark.extra
@pytest.mark.versions
def test_each_name_goes_straight_to_its_primary(api, cluster, client):
    for name in [*NAMES, "{a}b", "a{}b{c}", "{{a}}", "}a{", "a{b}{c}", "größe"]:
        lock = client.acquire(name, HOUR)
        assert client.locked(name)
        assert lock.extend()
        assert client.owned(lock)
        assert lock.release()
    assert are_clean(cluster.nodes)
    state = state_of(client, 0)
    assert (state["state"], state["errors"], state["reconnects"]) == ("ready", {}, 0)


@pytest.mark.extra
@pytest.mark.timing
def test_a_call_that_waits_at_a_replaced_node_goes_to_the_new_primary(api):
    with LocalCluster(3, replicas=1) as servers:
        old = servers.primary_of("{a}")
        new = next(node for node in servers.nodes if node.command("ROLE")[2] == old.port)
        client = api.client([servers.url])
        assert not api.call(client.locked, "{a}")
        old.pause()
        call = api.start(client.acquire, "{a}", HOUR, wait=0)
        new.command("CLUSTER", "FAILOVER", "TAKEOVER")
        assert call.result(10)
        assert new.command("EXISTS", "{a}")
        api.close(client)


def test_a_batch_is_split_by_node(api, cluster, make_client):
    client = make_client([cluster], warm=False)
    names = [f"order:{i}" for i in range(5000)]
    locks = client.acquire_many(names, HOUR)
    assert all(locks)
    assert sum(node.command("DBSIZE") for node in cluster.nodes) == len(names)
    assert not any(make_client([cluster]).acquire_many(NAMES, HOUR))
    assert all(client.release_many(locks))
    assert are_clean(cluster.nodes)


def test_threads_can_lock_on_a_mix_of_a_cluster_and_standalone_masters(
    cluster, make_client, make_local_masters
):
    plain = make_local_masters(2)
    client = make_client([plain[0], cluster, plain[1]])
    plain.pause(1)
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda i: client.acquire(f"n{i}", HOUR).release(), range(400)))


def test_a_lock_stays_usable_after_its_slot_migrates(api, cluster, client, make_client):
    rival = make_client([cluster])
    lock = client.acquire("res", HOUR)
    for verb in lock.extend, lambda: client.owned(lock), lock.release:
        cluster.migrate("res")
        assert not rival.acquire("res", HOUR)
        assert verb()
    assert are_clean(cluster.nodes)
    assert state_of(client, 0)["reconnects"] == 0


def test_acquire_extend_and_release_work_during_a_slot_migration(api, cluster, client, make_client):
    lock = client.acquire("res", HOUR)
    assert lock.extend()
    with cluster.migrating("res") as target:
        target.command("SCRIPT", "FLUSH")
        assert not make_client([cluster]).acquire("res", HOUR)
        assert lock.extend()
        assert lock.release()
        locks = client.acquire_many(["res", "{res}2", *NAMES], HOUR)
        assert all(locks)
        assert all(client.release_many(locks))
    assert are_clean(cluster.nodes)


@pytest.mark.parametrize("migrating", ["res", "res:redlock-queue"])
def test_all_kinds_of_lock_work_during_a_migration(cluster, client, make_client, migrating):
    rival = make_client([cluster])
    with cluster.migrating(migrating):
        for block in (
            client.lock_all(["res", *NAMES[:5]]),
            client.read_lock("res", wait=5000),
            client.write_lock("res", wait=5000),
            client.lock("res", fair=True, wait=5000),
        ):
            with block as lock:
                assert lock.extend()
                assert not rival.acquire("res", HOUR, wait=20)
        with client.semaphore("res", 2) as one, rival.semaphore("res", 2, wait=5000) as other:
            assert one.permit != other.permit
        eventually(lambda: are_clean(cluster.nodes))
    assert set(state_of(client, 0)["errors"]) == {"ASK"}


def test_a_primary_without_slots_is_reached_by_a_redirect(cluster, make_client, monkeypatch):
    """CLUSTER SLOTS omits a node that is still importing its first slot.

    The test imitates that by removing the migration's target from the slot table, so the client
    learns of that node only from an ASK redirect.
    """

    def without_target(*args, **keywords):
        table = find_slots(*args, **keywords)
        return table._replace(ranges=tuple(r for r in table.ranges if r.endpoint[1] != target.port))

    monkeypatch.setattr("redlock_fast._io.lookups.discovery.cluster.find_slots", without_target)
    with cluster.migrating("res") as target:
        client = make_client([cluster])
        pair(client)
        unserved = next(name for name in NAMES if cluster.primary_of(name) is target)
        with pytest.raises(NoQuorum, match="no node serves"):
            client.acquire(unserved, HOUR)


def test_an_ask_redirect_is_not_remembered(cluster, client, make_client):
    """Otherwise the migration's target would grant a lock whose key is still on the source."""
    held = make_client([cluster]).acquire("{res}held", HOUR)
    source = cluster.primary_of("res")
    target = next(node for node in cluster.nodes if node is not source)
    slot = source.command("CLUSTER", "KEYSLOT", "res")
    target.command("CLUSTER", "SETSLOT", slot, "IMPORTING", source.command("CLUSTER", "MYID"))
    source.command("CLUSTER", "SETSLOT", slot, "MIGRATING", target.command("CLUSTER", "MYID"))
    try:
        assert client.acquire("{res}new", HOUR)
        assert target.keys() == [b"{res}new"]
        assert not client.acquire("{res}held", HOUR)
        assert held.release()
    finally:
        cluster.migrate("res", target)


@pytest.mark.extra
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_failed_node_affects_only_the_locks_in_its_slots(cluster, make_client, fault):
    client = make_client([cluster], master_timeout=300)
    node = cluster.primary_of("res")
    healthy = [cluster.primary_of(name) is not node for name in NAMES]
    locks = [client.acquire(name, 2000, wait=5000, renew=True) for name in NAMES]
    getattr(node, fault)()
    with pytest.raises(NoQuorum, match=node.address):
        client.acquire("res", HOUR)
    others = [f"{{{name}}}" for name, well in zip(NAMES, healthy, strict=True) if well]
    assert all(make_client([cluster], warm=False).acquire_many(others, 3000))
    time.sleep(2)  # wait one ttl, so that locks without renewal expire
    assert [lock.held for lock in locks] == healthy
    assert client.release_many(locks) == healthy
    cluster.heal()
    assert client.acquire("res", HOUR, wait=20_000).release()
    eventually(lambda: are_clean(cluster.nodes))


def test_a_release_without_waiters_is_not_broadcast(cluster, client):
    pair(client)
    assert all(client.release_many(client.acquire_many(NAMES, HOUR)))
    assert not any("publish" in calls_of(node) for node in cluster.nodes)


@pytest.mark.parametrize("migrates", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_waiter_subscribes_on_the_node_that_owns_the_slot(
    api, cluster, client, make_client, migrates
):
    def subscribed():
        return cluster.primary_of("res").command("PUBSUB", "NUMSUB", "res:released")[1]

    lock = client.acquire("res", HOUR)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(make_client([cluster]).acquire, "res", HOUR, wait=30_000)
        eventually(subscribed)
        if migrates:
            cluster.migrate("res")
            eventually(subscribed, 20)
        assert lock.release()
        assert waiting.result().release()
    assert "publish" in calls_of(cluster.primary_of("res"))
    eventually(lambda: are_clean(cluster.nodes))


@pytest.mark.extra
def test_locks_are_renewed_while_the_gil_is_held(client):
    locks = [client.acquire(name, ms(1500), renew=True) for name in NAMES[:9]]
    ctypes.PyDLL(None).sleep(2)
    assert all(lock.held and client.owned(lock) for lock in locks)


def test_locks_work_with_the_minimal_cluster_acl_also_during_a_migration(cluster, make_client):
    rights = "+set +get +del +pexpire +eval +evalsha +cluster|slots +asking"
    for node in cluster.nodes:
        node.command("ACL", "SETUSER", "app", "on", ">pw", "~res", *rights.split())
    client = make_client([cluster.url.replace(":tulip@", "app:pw@")])
    pair(client)
    with cluster.migrating("res"):
        pair(client)


def test_a_wrong_password_raises_no_quorum_with_wrongpass(cluster, make_client):
    with pytest.raises(NoQuorum, match="WRONGPASS") as caught:
        make_client([cluster.url.replace("tulip", "rose")], warm=False).acquire("res", HOUR)
    assert outcomes(caught.value) == ["CONFIG"]


def test_a_plain_url_of_a_node_is_refused_at_its_first_redirect(cluster, client, make_client):
    node = cluster.primary_of("res")
    plain = make_client([node])
    lock = plain.acquire("res", HOUR)
    cluster.migrate("res")
    for call in lock.extend, lambda: plain.acquire("res", HOUR):
        with pytest.raises(NoQuorum, match=r"wrong scheme: .*redis\+cluster://") as caught:
            call()
        assert outcomes(caught.value) == ["CONFIG"]
    assert not client.acquire("res", HOUR)


def test_a_cluster_url_of_a_standalone_server_reports_cluster_support_disabled(
    masters, make_client
):
    with pytest.raises(NoQuorum, match="cluster support disabled"):
        make_client([f"redis+cluster://{masters[0].address}"], warm=False).acquire("res", HOUR)


def test_one_cluster_under_several_urls_has_one_vote(cluster, make_client):
    urls = [f"redis+cluster://:tulip@{address}" for address in cluster.nodes.addresses]
    with pytest.raises(NoQuorum, match=r"the server is listed twice.*same server"):
        make_client(urls).acquire("res", HOUR)


def test_quarantine_with_a_cluster_raises_configuration_error():
    with pytest.raises(ConfigurationError, match=r"masters\[1\].*Cluster"):
        Redlock(["redis://127.0.0.1:1", "redis+cluster://127.0.0.1:2"], quarantine=True)


@pytest.mark.parametrize("kind", [redis.asyncio.RedisCluster, valkey.asyncio.ValkeyCluster])
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_tls_and_address_remap_of_a_cluster_client_object_are_used(
    cluster, make_client, make_tls_front, certs, kind
):
    fronts = {node.port: make_tls_front(node) for node in cluster.nodes}
    theirs = kind(
        host="127.0.0.1",
        port=fronts[cluster.nodes[0].port].port,
        password="tulip",
        ssl=True,
        ssl_ca_certs=certs.ca,
        address_remap=lambda announced: ("localhost", fronts[announced[1]].port),
    )
    client = make_client([theirs])
    with cluster.migrating("res"):
        assert all(client.acquire_many(["res", *NAMES], HOUR))
    assert all("localhost" in front.server_names for front in fronts.values())


def test_a_seed_with_an_unknown_certificate_is_refused(cluster, make_client, make_tls_front):
    url = f"rediss+cluster://:tulip@127.0.0.1:{make_tls_front(cluster.nodes[0]).port}"
    with pytest.raises(NoQuorum, match="certificate"):
        make_client([url], warm=False).acquire("res", HOUR)


@pytest.mark.slow
def test_renewed_locks_survive_continuous_resharding(cluster, make_client):
    client, rival = make_client([cluster]), make_client([cluster], master_timeout=20_000)
    names = [f"{{{i % 50}}}:{i}" for i in range(1000)]
    locks = [client.acquire(name, 3000, renew=True) for name in names]

    def reshard():
        end = time.monotonic() + 20
        for name in takewhile(lambda _: time.monotonic() < end, cycle(names)):
            with cluster.migrating(name):
                time.sleep(0.03)

    with ThreadPoolExecutor(1) as pool:
        resharding = pool.submit(reshard)
        while not resharding.done():
            taken = rival.acquire_many(names, HOUR)
            assert all(lock.held for lock in locks), "a lock was lost"
            assert not any(taken), "a lock has two holders"
            time.sleep(0.05)
        resharding.result()
    assert all(lock.held for lock in locks)
    with cluster.migrating(names[0]):
        assert all(client.release_many(locks))
    assert are_clean(cluster.nodes)
