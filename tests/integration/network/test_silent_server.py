"""One master of three does not reply, while a second grants the lock and the third refuses it."""

import statistics
import time

import pytest
from support.helpers import HOUR, Stopwatch, black_hole, eventually, occupy

from redlock_fast import NotAcquired
from redlock_fast.testing import LocalSentinel

pytestmark = [pytest.mark.extra, pytest.mark.timing]

# How long one round of commands would wait for the silent master. A refused acquire would wait
# four times: it makes two attempts, and after each it asks who holds the key.
SLOW_MS = 50


def try_job(api, client):
    lock = api.call(client.acquire, "job", 5000, wait=0)
    return lock is not None and api.call(lock.release)


def report_of_quick_refusals(api, client):
    """Check that most acquires of the held lock fail without waiting for the silent third master.

    Returns that master's `Report` from one further failed acquire.
    """
    times = []
    for _ in range(21):
        with Stopwatch() as watch:
            assert not try_job(api, client)
        times.append(watch.ms)
    assert statistics.median(times) < 2 * SLOW_MS
    with pytest.raises(NotAcquired) as caught:
        _ = api.block(client.lock("job", 5000, wait=0)).lock
    assert [report.outcome for report in caught.value.reports[:2]] == ["taken", "granted"]
    return caught.value.reports[2]


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("fault", ["paused", "dropped"])
@pytest.mark.parametrize("tls", [False, True])
def test_a_refused_acquire_stops_waiting_for_a_silent_server_until_it_replies_again(
    api, masters, make_proxy, make_tls_front, certs, tls, fault, is_connected
):
    occupy([masters[0]], "job")
    paths = [make_proxy(make_tls_front(master) if tls else master) for master in masters]
    client = api.client([certs.url(path.port) if tls else path for path in paths], is_connected)
    if fault == "paused":
        masters.pause(2)
    else:
        paths[2].up.dropping = True
    report = report_of_quick_refusals(api, client)
    assert ("silent" if is_connected else "handshake") in report.cause
    if fault == "paused":
        masters.resume(2)
    else:
        paths[2].reset()
        paths[2].heal()
    eventually(lambda: try_job(api, client))


def test_a_refused_acquire_stops_waiting_for_a_host_that_drops_connection_attempts(api, masters):
    occupy([masters[0]], "job")
    with black_hole() as hole:
        client = api.client(
            [*masters.urls[:2], f"redis://127.0.0.1:{hole.getsockname()[1]}"], False
        )
        assert "the connect " in report_of_quick_refusals(api, client).cause


@pytest.fixture(scope="module")
def running_set():
    with LocalSentinel(0) as servers:
        for sentinel in servers.sentinels:
            sentinel.command("SENTINEL", "SET", servers.service, "down-after-milliseconds", 60_000)
        yield servers


@pytest.fixture
def sentinel_set(running_set):
    yield running_set
    for server in *running_set.nodes, *running_set.sentinels:
        server.resume()
    running_set.nodes.flush_all()


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("with_sentinels", [False, True])
def test_a_refused_acquire_stops_waiting_for_a_silent_sentinel_set(
    api, masters, sentinel_set, with_sentinels, is_connected
):
    occupy([masters[0]], "job")
    client = api.client([masters[0], masters[1], sentinel_set], is_connected)
    for server in [*sentinel_set.nodes] + [*sentinel_set.sentinels] * with_sentinels:
        server.pause()
    outcomes = ["suspect"] if is_connected else ["connecting", "timeout", "unresolved"]
    assert report_of_quick_refusals(api, client).outcome in outcomes


@pytest.mark.slow
def test_a_refused_acquire_stops_waiting_for_silent_sentinels_once_their_view_has_ended(
    api, masters, sentinel_set
):
    client = api.client([masters[0], masters[1], sentinel_set], quarantine=True, max_ttl=5000)
    occupy([masters[0]], "job")
    assert api.call(client.acquire, "other", 5000, wait=20_000)  # wait until the quarantine ends
    eventually(lambda: try_job(api, client), 20)
    for sentinel in sentinel_set.sentinels:
        sentinel.pause()
    eventually(lambda: not try_job(api, client))
    assert report_of_quick_refusals(api, client).outcome == "unresolved"


def test_an_idle_client_gets_the_vote_of_a_server_whose_connection_was_dropped(
    api, masters, make_proxy
):
    occupy([masters[0]], "job")
    path = make_proxy(masters[2])
    client = api.client([masters[0], masters[1], path])
    path.up.dropping, passed = True, path.up.passed
    assert api.call(client.acquire, "other", HOUR)
    eventually(lambda: path.up.passed > passed)
    time.sleep(1.2)
    path.heal()
    assert all(api.call(client.acquire_many, ["job"], HOUR))
