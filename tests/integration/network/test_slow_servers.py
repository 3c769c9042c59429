"""Default timeouts on real sockets. `unit/locking/test_patience.py` has the exact times."""

import socket
import threading
import time
from functools import partial

import pytest
from support.fakes import RESET
from support.helpers import HOUR, SLACK_MS, Stopwatch, eventually, in_child, is_renewed

from redlock_fast import NoQuorum
from redlock_fast._protocol.connection.probe import probe_hello

DEFAULTS = {"master_timeout": None, "connect_timeout": None}


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def drop_packets(proxy, way):
    """Drop all data of the open connections in the direction `way`. New connections work."""
    old = proxy.accepted
    way.change = lambda data: data if proxy.accepted > old else b""


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.parametrize("way", ["up", "down"])
def test_one_attempt_survives_a_connection_that_drops_packets(api, master, make_proxy, way):
    proxy = make_proxy(master)
    client = api.client([proxy], **DEFAULTS)
    drop_packets(proxy, getattr(proxy, way))
    lock = api.call(client.acquire, "job", HOUR, wait=0)
    assert master.command("GET", "job") == lock.token.encode()
    assert client.stats()["masters"][0]["errors"] == {"suspect": 1}

    drop_packets(proxy, getattr(proxy, way))
    assert api.call(lock.extend)
    drop_packets(proxy, getattr(proxy, way))
    assert api.call(client.release_token, "job", lock.token)
    assert master.keys() == []
    assert proxy.accepted > 3  # each call has needed a new connection


@pytest.mark.parametrize(
    "probe", ["rejected", pytest.param("dropped", marks=pytest.mark.extra), "answered"]
)
def test_a_silent_tls_connection_is_replaced(api, master, make_tls_front, make_proxy, certs, probe):
    """No command is sent unencrypted, whatever happens to the probe.

    The probe is a ClientHello without a usable cipher, which tests whether the server is running.
    """
    front = make_tls_front(master)
    proxy, sent = make_proxy(front), []
    client = api.client([certs.url(proxy.port)], **DEFAULTS)

    def pass_handshakes(data):
        sent.append(data)
        hellos = [each for each in sent if each.startswith(b"\x16")]
        is_replaced = any(len(hello) > 100 for hello in hellos)
        return data if is_replaced or (data in hellos and probe != "dropped") else b""

    proxy.up.change = pass_handshakes
    if probe == "answered":
        proxy.down.change = lambda data: b"+OK\r\n" if proxy.accepted == 2 else data
    lock = api.call(client.acquire, "job", HOUR, wait=10_000 if probe == "dropped" else 0)
    assert master.command("GET", "job") == lock.token.encode()
    assert (front.handshakes, proxy.accepted) == (2, 7 if probe == "dropped" else 3)
    assert not any(b"\r\n$" in data for data in sent)


def test_one_attempt_survives_a_lost_tls_handshake(api, master, make_tls_front, make_proxy, certs):
    proxy = make_proxy(make_tls_front(master))
    proxy.up.change = lambda data: data if proxy.accepted > 1 else b""
    client = api.client([certs.url(proxy.port)], connect=False, **DEFAULTS)
    assert api.call(client.acquire, "job", HOUR, wait=0)


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.parametrize("connected", [True, pytest.param(False, marks=pytest.mark.extra)])
def test_a_paused_tls_server_is_sent_only_one_full_handshake(
    api, master, make_tls_front, make_proxy, certs, connected
):
    front = make_tls_front(master)
    proxy, sent = make_proxy(front), []
    proxy.up.change = lambda data: sent.append(data) or data
    client = api.client([certs.url(proxy.port)], connect=connected, **DEFAULTS)
    proxy.up.holding = True
    call = api.start(client.acquire, "job", HOUR, wait=30_000)
    # The client opens new connections to see whether the silent server runs. It must send only
    # `probe_hello`, a ClientHello without a usable cipher. The third probe comes after the default
    # timeout of 2 s.
    eventually(lambda: proxy.accepted >= 4, 9)
    proxy.heal()
    assert call.result(10)
    hellos = [each for each in sent if each.startswith(b"\x16\x03\x01")]
    assert len(hellos) - hellos.count(probe_hello("127.0.0.1")) == 1


@pytest.mark.extra
def test_a_new_client_follows_an_address_that_is_moved_away_from_a_hung_server(
    api, master, make_tls_front, make_proxy, certs
):
    healthy = make_tls_front(master)
    hung = make_proxy(healthy)
    hung.up.holding = True
    balancer = make_proxy(hung)
    client = api.client([certs.url(balancer.port)], connect=False)
    call = api.start(client.acquire, "job", HOUR, wait=4000)
    eventually(lambda: hung.accepted == 2)  # the handshake and its first probe
    balancer.master = healthy
    lock = call.result(10)
    assert master.command("GET", "job") == lock.token.encode()


@pytest.mark.slow
@pytest.mark.timing
def test_a_held_lock_survives_a_handshake_and_probes_that_were_dropped(
    api, master, make_tls_front, make_proxy, certs
):
    proxy = make_proxy(make_tls_front(master))
    lock = api.call(api.client([certs.url(proxy.port)]).acquire, "job", 6000, renew=True)
    time.sleep(1.8)  # until just before the renewal
    proxy.up.dropping = True
    proxy.reset()
    time.sleep(2)
    proxy.heal()
    time.sleep(2.5)
    assert lock.held
    assert master.command("PTTL", "job") > 2000


@pytest.mark.extra
def test_a_late_handshake_with_a_former_primary_does_not_put_the_lock_there(
    api, make_local_masters, make_tls_front, make_proxy, certs, monkeypatch
):
    old, new = make_local_masters(2)
    named = paused = make_proxy(make_tls_front(old))
    promoted, look_up = make_tls_front(new), socket.getaddrinfo

    def resolve(host, port, *rest):
        return look_up("127.0.0.1", named.port if host == "redis.example" else port, *rest)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    client = api.client([certs.url(1, "redis.example", ssl_check_hostname="false")], False)
    paused.up.holding = True
    with pytest.raises(NoQuorum):
        api.call(client.acquire, "job", HOUR, wait=0)
    # The failed call took the default timeout of 2 s. Hold back the handshake a little longer,
    # because the client looks up the host name again only after a handshake step of over 2 s.
    time.sleep(0.2)
    named = promoted
    paused.heal()
    assert api.call(client.acquire, "job", HOUR, wait=0)
    assert (len(old.keys()), len(new.keys())) == (0, 1)


def test_one_attempt_survives_an_idle_connection_that_a_firewall_resets(api, master, make_proxy):
    proxy = make_proxy(master)
    client = api.client([proxy], **DEFAULTS)
    assert api.call(client.locked, "job") is False
    proxy.up.change = lambda data: data if proxy.accepted > 1 else RESET
    assert api.call(client.acquire, "job", HOUR, wait=0)


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.parametrize(
    "verb",
    ["extend", *(pytest.param(each, marks=pytest.mark.extra) for each in ("acquire", "detach"))],
)
def test_a_call_outlasts_a_write_pause_with_at_most_one_reconnect(api, master, verb):
    """During CLIENT PAUSE WRITE, as in a planned failover, handshakes succeed but writes hang.

    Each new connection therefore goes silent too, and the client must not keep replacing it.
    """
    client = api.client([master], **DEFAULTS)
    lock = api.call(client.acquire, "job", HOUR)
    assert api.call(lock.extend)
    master.command("CLIENT", "PAUSE", 1200, "WRITE")
    call = (
        partial(client.acquire, "new", HOUR, wait=0) if verb == "acquire" else getattr(lock, verb)
    )
    assert api.call(call)
    assert client.stats()["masters"][0]["reconnects"] <= 1


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("other", [{"wait": 200}, {"ttl": 1000}], ids=["wait", "ttl"])
def test_a_release_is_brief_in_a_write_pause_although_another_call_hastens_a_spare(
    api, master, make_tls_front, other
):
    client = api.client([make_tls_front(master).url])
    lock = api.call(client.acquire, "job", HOUR)
    master.command("CLIENT", "PAUSE", 10_000, "WRITE")
    try:
        call = api.start(client.acquire, "other", **{"ttl": HOUR} | other)
        time.sleep(0.02)
        with Stopwatch() as watch:
            assert api.call(lock.release)
    finally:
        master.command("CLIENT", "UNPAUSE")
    assert watch.ms < 250 + SLACK_MS
    call.exception(10)
    eventually(lambda: not master.command("EXISTS", "job"))


def test_close_waits_to_deliver_a_release_to_a_briefly_unreachable_server(api, master, make_proxy):
    proxy = make_proxy(master)
    client = api.client([proxy.url], **DEFAULTS)
    lock = api.call(client.acquire, "job", HOUR)
    proxy.refusing = True
    proxy.reset()
    assert api.call(lock.release)
    closing = api.start(getattr(client, "aclose", None) or client.close)
    time.sleep(0.2)
    proxy.heal()
    closing.result(10)
    assert not master.command("EXISTS", "job")


def test_close_waits_for_a_paused_server_to_confirm_a_release(api, make_local_masters):
    masters = make_local_masters(1)
    client = api.client(masters, **DEFAULTS)
    lock = api.call(client.acquire, "job", HOUR)
    masters.pause(0)
    assert api.call(lock.release)
    assert lock.release_pending
    closing = api.start(getattr(client, "aclose", None) or client.close)
    eventually(lambda: client.stats()["masters"][0]["state"] == "closed")
    masters.resume(0)
    closing.result(10)
    assert not lock.release_pending


def test_a_tls_mismatch_between_url_and_server_is_named_in_the_error(
    api, master, make_tls_front, certs
):
    plain = f"redis://127.0.0.1:{make_tls_front(master).port}"
    for url, advice in (plain, "TLS"), (certs.url(master.port), "no TLS|speak TLS"):
        client = api.client([url], master_timeout=None, connect_timeout=300)
        with pytest.raises(NoQuorum, match=advice):
            api.call(client.acquire, "job", HOUR, wait=0)


@pytest.mark.extra
@pytest.mark.parametrize("second_is_lost", [False, True])
def test_a_hung_lookup_is_repeated_once_and_the_first_result_is_used(
    api, master, monkeypatch, second_is_lost
):
    look_up, asked, over = socket.getaddrinfo, [], threading.Event()

    def resolve(host, *rest):
        if host == "redis.example":
            asked.append(host)
            if len(asked) == 1 + second_is_lost:
                over.wait(30)
            eventually(lambda: len(asked) > 1)
        return look_up("127.0.0.1", *rest)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    try:
        client = api.client([f"redis://redis.example:{master.port}"], connect=False)
        assert api.call(client.acquire, "job", HOUR, wait=0)
        assert len(asked) == 2
    finally:
        over.set()


@pytest.mark.extra
@pytest.mark.timing
def test_a_fork_does_not_wait_for_an_unanswered_renewal(api, master, make_proxy):
    proxy = make_proxy(master)
    block = api.block(api.client([proxy]).lock("job", 4500))
    assert block.lock
    proxy.down.holding = True
    eventually(is_renewed(master, "job", 4500))
    with Stopwatch() as watch:
        in_child(lambda: None)
    proxy.heal()
    assert watch.ms < 50 + SLACK_MS
    eventually(is_renewed(master, "job", 4500))
    block.leave()
