"""At `maxclients`, the Redlock drop-ins work over their clients' open connections."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext

import pytest
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from support.dropins import Glasslion, Pottery, PotteryAsyncio, RedlockPy, scene_of
from support.helpers import calls_of, eventually, refresh_stats

from redlock_fast.compat import redlock_py
from redlock_fast.compat._shared.fast_path import main_api
from redlock_fast.compat._shared.timeouts import DEFAULT_MS, DEFAULT_SECONDS

# How many servers there are, and how many of them are full.
shapes = pytest.mark.parametrize(("count", "full_count"), [(1, 1), (3, 3), (3, 2)])


@pytest.fixture(params=[Pottery, PotteryAsyncio, RedlockPy, Glasslion])
def scene(request):
    with scene_of(request.param) as scene:
        yield scene


def only(*kinds):
    return pytest.mark.parametrize("scene", kinds, indirect=True)


def subject_of(scene, clients, **options):
    """A lock with the default `master_timeout`: an assigned one keeps to the fast client."""
    subject = scene.subject(*clients, **options)
    type(subject.lock).master_timeout = (
        DEFAULT_SECONDS if isinstance(subject, Pottery) else DEFAULT_MS
    )
    return subject


@contextmanager
def full(scene, clients):
    """Leave only the connections of the program's clients, and admit no others."""
    try:
        for client in clients:
            scene.call(client.config_set, "maxclients", 1)
            scene.call(client.client_kill_filter, _type="normal")
        yield
    finally:
        for client in clients:
            scene.call(client.config_set, "maxclients", 10_000)


def ttls(scene, clients, subject):
    return [scene.call(client.pttl, subject.key) for client in clients]


def is_gone(scene, clients, subject):
    return set(ttls(scene, clients, subject)) == {-2}


@shapes
def test_each_call_works(scene, make_local_masters, count, full_count):
    clients = [scene.client(server) for server in make_local_masters(count)]
    subject, rival = subject_of(scene, clients), subject_of(scene, clients)
    with full(scene, clients[:full_count]):
        assert subject.acquire()
        assert not rival.acquire()
        if "locked" in subject.verbs:
            assert subject.locked()
        if scene.kind is not Glasslion:
            subject.extend()
        subject.release()
        eventually(lambda: is_gone(scene, clients, subject))
        assert rival.acquire()
        rival.release()


@shapes
@pytest.mark.parametrize("is_extended", [False, True])
def test_an_earlier_lock_is_released(scene, make_local_masters, count, full_count, is_extended):
    clients = [scene.client(server) for server in make_local_masters(count)]
    subject = subject_of(scene, clients)
    assert subject.acquire()
    with full(scene, clients[:full_count]):
        if is_extended and scene.kind is not Glasslion:
            subject.extend()
        subject.release()
        eventually(lambda: is_gone(scene, clients, subject))


@only(RedlockPy, Glasslion)
def test_another_object_releases_by_token(scene, make_local_masters):
    clients = [scene.client(server) for server in make_local_masters(3)]
    first, second = subject_of(scene, clients), subject_of(scene, clients)
    assert first.acquire()
    second.inherit(first)
    with full(scene, clients[:2]):
        second.release()
        eventually(lambda: is_gone(scene, clients, first))


@pytest.mark.extra
@only(Pottery, PotteryAsyncio, RedlockPy)
def test_an_extension_outlasts_the_fast_locks_deadline(scene, make_local_masters):
    clients = [scene.client(server) for server in make_local_masters(3)]
    subject, rival = subject_of(scene, clients, seconds=1), subject_of(scene, clients)
    assert subject.acquire()
    subject.seconds = subject.lock.auto_release_time = 100
    with full(scene, clients[:2]):
        subject.extend()
    time.sleep(1.2)
    assert not rival.acquire()
    assert sorted(ttls(scene, clients, subject))[1] > 90_000
    subject.extend()
    subject.release()
    eventually(lambda: is_gone(scene, clients, subject))


@only(Pottery, PotteryAsyncio)
@pytest.mark.parametrize(
    ("count", "full_count", "taken_count", "is_lost"),
    [
        *[(*shape, True) for shape in [(1, 1, 1), (3, 3, 2), (3, 2, 3), (3, 2, 2), (5, 3, 3)]],
        *[(*shape, False) for shape in [(3, 3, 1), (3, 2, 1), (5, 3, 2)]],
    ],
)
def test_a_release_raises_only_if_another_has_taken_a_majority(
    scene, make_local_masters, count, full_count, taken_count, is_lost
):
    clients = [scene.client(server) for server in make_local_masters(count)]
    subject = subject_of(scene, clients)
    assert subject.acquire()
    eventually(lambda: min(ttls(scene, clients, subject)) > 0)
    for client in clients[:taken_count]:
        scene.call(client.set, subject.key, "another holder")
    with full(scene, clients[:full_count]):
        assert subject.locked() != is_lost
        with pytest.raises(subject.module.ReleaseUnlockedLock) if is_lost else nullcontext():
            subject.release()


@only(Pottery, PotteryAsyncio)
def test_a_waiter_polls(scene, make_local_masters):
    clients = [scene.client(make_local_masters(1)[0])]
    subject = subject_of(scene, clients)
    with full(scene, clients):
        scene.call(clients[0].set, subject.key, "another holder")
        assert not scene.call(subject.lock.acquire, timeout=0.05)
        scene.call(clients[0].pexpire, subject.key, 100)
        assert scene.call(subject.lock.acquire)
        subject.release()


@only(RedlockPy, Glasslion)
def test_no_call_uses_up_its_retries_first(scene, make_local_masters):
    clients = [scene.client(make_local_masters(1)[0])]
    subject = subject_of(scene, clients)
    subject.lock.retry_count = subject.lock.retry_times = 10**6  # this would take hours
    subject.lock.retry_delay = 10
    with full(scene, clients):
        for _ in range(3):
            assert subject.acquire()
            subject.release()


@only(RedlockPy, Glasslion)
def test_a_first_call_that_is_refused_waits_like_any_other(scene, masters):
    holder, subject = (subject_of(scene, [scene.client(masters[0])]) for _ in range(2))
    subject.lock.retry_count, subject.lock.retry_times = 2, 3
    subject.lock.retry_delay = 30 if scene.kind is RedlockPy else 30_000
    assert holder.acquire()
    refresh_stats(masters)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(subject.acquire)
        eventually(lambda: calls_of(masters[0]).get("set", 0) > 1)
        holder.release()
        assert waiting.result(10)
    subject.release()


def test_a_token_that_may_recur_stays_with_the_fast_client(make_local_masters):
    class Constant(redlock_py.Redlock):
        def get_unique_id(self):
            return b"mine"

    with scene_of(RedlockPy) as scene:
        clients = [scene.client(server) for server in make_local_masters(3)]
        with full(scene, clients[:2]), pytest.raises(redlock_py.MultipleRedlockException):
            Constant(clients, retry_count=1, retry_delay=0).lock("res", 100_000)


@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_single_server_that_closes_new_connections_counts_as_full(
    scene, make_local_masters, make_proxy, is_earlier
):
    servers = make_local_masters(1)
    proxies = [make_proxy(server) for server in servers]
    clients = [scene.client(proxy) for proxy in proxies]
    subject = first = subject_of(scene, clients)
    if is_earlier:
        assert first.acquire()
        if scene.kind in (RedlockPy, Glasslion):
            subject = subject_of(scene, clients)
            subject.inherit(first)
    scene.call(clients[0].ping)
    proxies[0].refusing = True  # as a TLS server at maxclients
    scene.call(clients[0].client_kill_filter, _type="normal")
    if not is_earlier:
        assert subject.acquire()
    subject.release()
    eventually(lambda: is_gone(scene, clients, subject))
    for proxy in proxies:
        proxy.refusing = False
    if subject is not first:  # the fast client repeats a token's delete, and stays open for that
        fast = subject.lock._rf_route()
        eventually(lambda: not main_api.unsent_deletes(fast))
        main_api.await_deletes(fast)


@only(Pottery, RedlockPy, Glasslion)
def test_a_restart_behind_a_proxy_is_outlasted_while_another_server_is_down(
    scene, make_local_masters, make_proxy
):
    class Restarting(ConstantBackoff):
        def compute(self, failures):
            proxies[1].refusing = False
            return 0.05

    proxies = [make_proxy(server) for server in make_local_masters(3)]
    clients = [scene.client(proxy, retry=Retry(Restarting(0), 20)) for proxy in proxies]
    proxies[0].refusing = proxies[1].refusing = True
    assert subject_of(scene, clients).acquire()


@only(Pottery, Glasslion)
@pytest.mark.parametrize("count", [1, 3])
def test_an_outage_behind_proxies_is_retried_once(scene, make_local_masters, make_proxy, count):
    pauses = []

    class Counted(ConstantBackoff):
        def compute(self, failures):
            pauses.append(failures)
            return 0

    proxies = [make_proxy(server) for server in make_local_masters(count)]
    clients = [scene.client(proxy, retry=Retry(Counted(0), 3)) for proxy in proxies]
    for proxy in proxies:
        proxy.refusing = True
    subject = subject_of(scene, clients)
    assert not subject.acquire()
    assert len(pauses) == 3
    if scene.kind is Pottery:
        assert not subject.lock.acquire(timeout=0.05)
        assert len(pauses) == 3
