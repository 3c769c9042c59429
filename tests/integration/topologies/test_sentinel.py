"""A Sentinel set as a master, on real servers."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis.asyncio
import valkey
from support.helpers import HOUR, calls_of, eventually, outcomes, pair

from redlock_fast import NoQuorum, Redlock
from redlock_fast.testing import LocalSentinel

QUARANTINE = {"quarantine": True, "max_ttl": 60_000, "fence_from_clock": True}


@pytest.fixture(scope="module")
def running():
    with LocalSentinel(password="tulip") as servers:
        for sentinel in servers.sentinels:  # a busy machine must cause no failover
            sentinel.command("SENTINEL", "SET", "locks", "down-after-milliseconds", 60_000)
        yield servers


@pytest.fixture
def servers(running):
    yield running
    for sentinel in running.sentinels:
        sentinel.resume()
    running.heal()
    running.primary.flush()


def url_of(*addresses):
    return f"redis+sentinel://:tulip@{','.join(addresses)}/locks?sentinel_password=tulip"


def test_locks_and_waiters_go_to_the_primary(api, servers, make_client):
    lock = make_client([servers], warm=False).acquire("res", HOUR)
    assert servers.primary.keys() == [b"res"]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(make_client([servers]).acquire, "res", HOUR, wait=20_000)
        eventually(lambda: servers.primary.command("PUBSUB", "NUMSUB", "res:released")[1])
        assert lock.release()
        assert waiting.result().release()


@pytest.mark.parametrize("library", [redis, redis.asyncio, valkey])
def test_a_redis_py_sentinel_client_is_used_with_its_passwords_and_database(
    servers, make_client, library
):
    places = [("127.0.0.1", port) for port in servers.sentinels.ports]
    manager = library.Sentinel(places, sentinel_kwargs={"password": "tulip"})
    assert make_client([manager.master_for("locks", password="tulip", db=2)]).acquire("res", HOUR)
    assert b"db2:keys=1" in servers.primary.command("INFO", "keyspace")


def test_locks_work_with_tls_sentinels_and_a_plain_tcp_primary(
    servers, make_client, make_tls_front, certs
):
    url = url_of(f"localhost:{make_tls_front(servers.sentinels[0]).port}")
    pair(make_client([f"{url}&ssl=false&sentinel_ssl=true&ssl_ca_certs={certs.ca}"]))


@pytest.mark.extra
@pytest.mark.versions
def test_one_sentinel_is_enough_without_quarantine(servers, make_client, make_local_masters):
    others = make_local_masters(2)
    others.pause(0)
    others.kill(1)
    pair(make_client([url_of(*others.addresses, servers.sentinels[0].address)], warm=False))


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("/locks", "/other", "the Sentinels do not know the service: .*No such master"),
        ("?sentinel_password=tulip", "", "sentinel_password"),
        ("=tulip", "=rose", "the login was rejected: .*WRONGPASS"),
    ],
)
def test_a_wrong_url_is_explained(servers, make_client, old, new, words):
    with pytest.raises(NoQuorum, match=words) as caught:
        make_client([servers.url.replace(old, new)], warm=False).acquire("res", HOUR)
    assert outcomes(caught.value) == ["CONFIG"]


def test_a_plain_url_of_a_sentinel_raises_and_suggests_the_sentinel_url(servers, make_client):
    sentinel = servers.sentinels[0]
    with pytest.raises(NoQuorum, match=rf"wrong scheme: .*redis\+sentinel://{sentinel.address}"):
        make_client([sentinel], warm=False).acquire("res", HOUR)


def test_mixing_direct_and_sentinel_urls_of_one_primary_starts_no_quarantine(servers, make_client):
    make_client([servers], **QUARANTINE).enroll()
    for master in servers.primary, servers:
        assert make_client([master], **QUARANTINE).acquire("res", 60_000, fence=True).release()


def test_one_sentinel_under_two_names_is_no_majority(servers, make_client):
    port = servers.sentinels[0].port
    url = url_of(f"127.0.0.1:{port}", f"localhost:{port}")
    with pytest.raises(NoQuorum, match="majority of 3 Sentinels, and 1 agree"):
        make_client([url], warm=False, **QUARANTINE).acquire("res", 1000)


@pytest.mark.extra
def test_the_client_moves_to_the_new_primary_although_the_old_one_still_replies(
    api, servers, make_client
):
    client = make_client([servers])
    lock = client.acquire("res", HOUR)
    eventually(lambda: all(node.keys() for node in servers.nodes))
    old, new = servers.primary, servers.failover()
    eventually(lambda: lock.extend(2 * HOUR) and new.command("PTTL", "res") > HOUR)
    assert old.command("ROLE")[0] == b"master"
    assert lock.release()
    assert new.keys() == []


@pytest.mark.extra
def test_with_quarantine_and_no_sentinel_majority_only_release_succeeds(
    api, servers, make_client, make_proxy
):
    proxies = [make_proxy(sentinel) for sentinel in servers.sentinels]
    url = url_of(*[f"127.0.0.1:{proxy.port}" for proxy in proxies])
    client, idle = make_client([url], **QUARANTINE), make_client([servers], **QUARANTINE)
    with Redlock(servers.url, master_timeout=5000, **QUARANTINE) as first:
        first.enroll()
    lock = client.acquire("res", 60_000, fence=True)
    for proxy in proxies[1:]:
        proxy.refusing = True
    # With quarantine, the client locks on a primary only if a majority of the Sentinels has named
    # it within the last 3 s. Let that time pass.
    time.sleep(3)
    for call in lock.extend, lambda: client.acquire("other", 1000):
        with pytest.raises(NoQuorum, match="majority"):
            call()
    assert lock.release()
    assert idle.acquire("res", 1000, fence=True).fence > lock.fence


@pytest.mark.extra
@pytest.mark.timing
def test_an_idle_client_waits_for_a_new_view_so_that_its_lock_reaches_the_primary(
    servers, make_client, make_local_masters, make_proxy
):
    """The client must wait for the slow Sentinels, although the plain masters form a quorum."""
    proxies = [make_proxy(sentinel) for sentinel in servers.sentinels]
    url = url_of(*[f"127.0.0.1:{proxy.port}" for proxy in proxies])
    client = make_client([*make_local_masters(2), url], **QUARANTINE)
    client.enroll()
    client.connect()
    for proxy in proxies:
        proxy.down.delay_ms = 80
    # With quarantine, the client locks on a primary only for 3 s after a majority of the Sentinels
    # has named it. Let that period (the "view") end, so that they must be asked again.
    time.sleep(3.2)
    # The Sentinels' delay of 80 ms exceeds this call's `wait`, so it uses only the two plain
    # masters. That must not stop the next call from waiting for the Sentinels.
    assert client.acquire("hurried", 60_000, wait=50).release()
    before = calls_of(servers.primary)["set"]
    # Release at once. While a lock is held, the client also sets its key on masters that the
    # acquire skipped, and that SET would pass the check below.
    assert client.acquire("res", 60_000).release()
    eventually(lambda: calls_of(servers.primary)["set"] > before)


@pytest.mark.extra
def test_a_failover_quarantines_the_new_primary_for_longer_than_max_ttl(servers, make_client):
    client = make_client([servers], **QUARANTINE)
    client.enroll()
    new = servers.failover()
    before = time.monotonic()

    def left_ms():
        with suppress(NoQuorum):
            client.locked("res")
        return max(new.command("PTTL", "redlock_fast:quarantine"), 0)

    assert eventually(left_ms) + (time.monotonic() - before) * 1000 >= 63_000 * 1.1 - 2
    with pytest.raises(NoQuorum) as caught:
        client.acquire("res", 1000)
    assert outcomes(caught.value) == ["QUARANTINED"]


BUSY_GREENLETS = """
from gevent import monkey
monkey.patch_all()
import sys, time, gevent
from redlock_fast import Redlock

def serve(until):
    while (now := time.monotonic()) < until:
        while time.monotonic() < now + 0.01:
            pass
        gevent.sleep(0.001)

with Redlock(sys.argv[1], quarantine=True, master_timeout=2000) as client:
    client.enroll()
    lock = client.acquire("res", 10_000, renew=True)
    gevent.joinall([gevent.spawn(serve, time.monotonic() + 15) for _ in range(100)])
    sys.exit(not lock.held)
"""


@pytest.mark.slow
def test_a_view_is_kept_although_each_turn_of_the_gevent_hub_takes_a_second(servers):
    subprocess.run([sys.executable, "-c", BUSY_GREENLETS, servers.url], check=True, timeout=120)


@pytest.mark.extra
def test_one_hung_sentinel_of_two_does_not_delay_a_reconnect(servers):
    good, hung = servers.sentinels[:2]
    with Redlock(url_of(good.address, hung.address)) as client:
        pair(client)
        hung.pause()
        servers.primary.command("CLIENT", "KILL", "TYPE", "normal")
        pair(client, wait=1300)  # less than the 1.5 s that a first call waits for a hung Sentinel
