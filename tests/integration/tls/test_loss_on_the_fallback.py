"""A lost lock's message blames the TLS fallback only if the fallback has delayed the renewal."""

import ctypes
import ssl
import time

import pytest
from support.helpers import eventually
from support.relay import Relay

from redlock_fast import LockLost

pytestmark = [pytest.mark.tls_path("fallback"), pytest.mark.timing]

TTL_MS = 1000
PLAIN = "lock 'res' was lost: its validity is over"
UNCONFIRMED = f"{PLAIN}; no quorum of the masters confirmed its extension in time"


def keep_the_gil(ms=1.2 * TTL_MS):
    ctypes.PyDLL(None).usleep(int(ms * 1000))


@pytest.fixture
def servers(make_local_masters):
    servers = make_local_masters(1)
    # The first `command` imports redis-py. Do that now, because during a test the import could
    # delay a renewal.
    servers[0].command("PING")
    return servers


@pytest.fixture
def client(servers, make_tls_front, make_client):
    return make_client([make_tls_front(servers[0])])


@pytest.fixture
def loss_of(caplog):
    """Return a function that awaits a lock's expiry, and returns its raised and logged message."""

    def wait(lock):
        eventually(lambda: lock.lost)
        with pytest.raises(LockLost) as caught:
            lock.raise_if_lost()
        assert caught.value.reason == "expired"
        assert not lock.release()
        eventually(lambda: str(caught.value) in caplog.messages)
        return str(caught.value)

    return wait


@pytest.mark.extra
def test_a_call_that_keeps_the_gil_names_the_fallback_and_the_remedy(api, client, loss_of):
    lock = client.acquire("res", TTL_MS, renew=True)
    keep_the_gil()
    message = loss_of(lock)
    assert message.startswith(f"{PLAIN}; its renewal was late")
    assert "the TLS fallback cannot renew" in message
    assert "use a longer ttl, or run `redlock-fast doctor`" in message


@pytest.mark.extra
def test_a_stall_inside_a_renewal_names_the_fallback(client, loss_of, monkeypatch):
    write, stalls = ssl.SSLObject.write, [TTL_MS]

    def stall_once(tls, data):
        keep_the_gil(stalls.pop() if stalls else 0)
        return write(tls, data)

    lock = client.acquire("res", TTL_MS, renew=True)
    monkeypatch.setattr(ssl.SSLObject, "write", stall_once)
    assert "TLS fallback" in loss_of(lock)


@pytest.mark.slow
def test_a_block_names_the_fallback_if_its_majority_needs_it(masters, make_tls_front, make_client):
    client = make_client([masters[0], make_tls_front(masters[1]), make_tls_front(masters[2])])
    with pytest.raises(LockLost, match="TLS fallback"), client.lock("res", TTL_MS):
        keep_the_gil()


OUTAGES = {
    "silent": lambda servers: servers.pause(0),
    "dead": lambda servers: servers.kill(0),
    "refusing": lambda servers: servers[0].command("CONFIG", "SET", "min-replicas-to-write", "1"),
}


@pytest.mark.extra
@pytest.mark.parametrize("stall_ms", [pytest.param(0, marks=pytest.mark.slow), TTL_MS / 2])
@pytest.mark.parametrize("outage", OUTAGES)
def test_an_outage_is_not_blamed_on_the_fallback(servers, client, loss_of, outage, stall_ms):
    lock = client.acquire("res", TTL_MS, renew=True)
    OUTAGES[outage](servers)
    time.sleep(0.7 * TTL_MS / 1000)
    keep_the_gil(stall_ms)
    assert loss_of(lock) == UNCONFIRMED


@pytest.mark.slow
@pytest.mark.parametrize("count", [100, 6000])
def test_an_outage_that_ends_among_the_deadlines_of_many_locks_is_not_blamed(
    net, certs, tls_path, servers, make_client, caplog, count
):
    client = make_client([Relay(net, certs, servers[0], 30)])
    locks = []
    for batch in range(20):
        locks += client.acquire_many([f"{batch}:{i}" for i in range(count // 20)], 3 * TTL_MS)
    for lock in locks:
        client.start_renewal(lock)
    servers.pause(0)
    eventually(lambda: "was lost" in caplog.text)
    servers.resume(0)
    time.sleep(0.5)
    assert not all(client.release_many(locks))
    assert caplog.text.count("TLS fallback") == 0


@pytest.mark.slow
def test_a_distant_server_is_not_blamed_on_the_fallback(
    net, certs, tls_path, servers, make_client, loss_of
):
    client = make_client([Relay(net, certs, servers[0], 0.25 * TTL_MS)])
    lock = client.acquire("res", TTL_MS, renew=True)
    # The client considers a server slow only after four round trips without a reply, which here is
    # the whole ttl. So the lock expires before the paused server looks slow, and even then the
    # message must not blame the TLS fallback.
    servers.pause(0)
    assert loss_of(lock) == UNCONFIRMED


@pytest.mark.slow
@pytest.mark.parametrize("end", ["never renewed", "stop_renewal", "max_hold"])
def test_a_lock_that_would_expire_anyway_does_not_name_the_fallback(client, loss_of, end):
    lock = client.acquire("res", TTL_MS)
    if end == "max_hold":
        client.start_renewal(lock, max_hold=TTL_MS + 100)
    elif end == "stop_renewal":
        client.start_renewal(lock)
        client.stop_renewal(lock)
    keep_the_gil()
    cause = "its renewal was late, as" if end == "max_hold" else "it was not being renewed"
    assert loss_of(lock).startswith(f"{PLAIN}; {cause}")


@pytest.mark.extra
@pytest.mark.tls_path("native")
def test_a_late_renewal_with_native_tls_does_not_name_the_fallback(servers, client, loss_of):
    lock = client.acquire("res", TTL_MS, renew=True)
    servers.pause(0)
    keep_the_gil()
    assert (
        loss_of(lock) == f"{PLAIN}; its renewal was late, as when the process is paused or too busy"
    )
