"""A lock is on every healthy server, also if one of them was still connecting at the grant."""

import time

import pytest
from support.helpers import (
    HOUR,
    SLACK_MS,
    all_have,
    are_clean,
    calls_of,
    closed_port,
    eventually,
    in_child,
    pttls_of,
    refresh_stats,
    values_of,
)

from redlock_fast import Redlock


@pytest.fixture
def late(masters, make_tls_front, make_proxy):
    """A proxy in front of the third server that stalls TLS handshakes until `heal()`."""
    proxy = make_proxy(make_tls_front(masters[2]))
    proxy.down.holding = True
    return proxy


@pytest.fixture
def urls(masters, late, certs):
    return [*masters.urls[:2], certs.url(late.port)]


@pytest.mark.extra
@pytest.mark.versions
def test_a_late_server_gets_each_key_for_the_remaining_time(api, masters, late, urls):
    client = api.client(urls, connect=False)
    locks = api.call(client.acquire_many, [f"job:{i}" for i in range(300)], HOUR)
    locks.append(api.call(client.acquire, "single", HOUR))
    reader = api.block(client.read_lock("shared", HOUR, renew=False))
    dropped = api.call(client.acquire, "dropped", HOUR).token
    time.sleep(1.5)
    late.heal()
    eventually(lambda: len(masters[2].keys()) == len(locks) + 2)
    all_have(masters, "dropped", dropped)
    assert pttls_of(masters, "single")[2] < HOUR - 1500 + SLACK_MS
    masters.kill(0)
    assert all(api.call(client.extend_many, locks))
    assert all(api.call(client.release_many, locks))
    assert api.call(client.release_token, "dropped", dropped)
    reader.leave()
    eventually(lambda: are_clean(masters))


def test_a_late_server_gets_no_released_lock(api, masters, late, urls):
    client, other = api.client(urls, connect=False), api.client(masters)
    locks = api.call(client.acquire_many, ["own", "by token", "by another", "held"], HOUR)
    assert api.call(locks[0].release)
    assert api.call(client.release_token, "by token", locks[1].token)
    assert api.call(other.release_token, "by another", locks[2].token)
    late.heal()
    assert eventually(masters[2].keys) == [b"held"]


def test_a_server_that_refused_the_first_dial_gets_the_key(api, masters):
    masters.kill(2)
    lock = api.call(api.client(masters, connect=False).acquire, "job", HOUR)
    masters.restart(2)
    all_have(masters, "job", lock.token)


@pytest.mark.extra
def test_the_first_lock_after_a_fork_reaches_a_distant_server(masters, make_proxy):
    def work():
        assert client.acquire("job", HOUR)
        eventually(lambda: all(values_of(masters, "job")))

    far = make_proxy(masters[2])
    far.down.delay_ms = 100
    with Redlock([*masters.urls[:2], far.url]) as client:
        client.connect()
        in_child(work)


@pytest.mark.parametrize("scheme", ["redis", "redis+cluster"])
def test_a_dead_master_causes_no_queries_on_the_others(api, masters, scheme):
    with closed_port() as port:
        client = api.client([*masters.urls[:2], f"{scheme}://127.0.0.1:{port}"], connect=False)
        assert api.call(client.acquire, "job", HOUR)
        refresh_stats(masters)
        time.sleep(0.35)
        assert "get" not in calls_of(masters[0])
