"""A blocking acquire gets a free lock even if its own process stalls for longer than the ttl."""

import ctypes
import threading

import pytest
import redis
from support import dropins
from support.dropins import scene_of
from support.helpers import Stopwatch

from redlock_fast.compat.redis_lock import Lock

pytestmark = [pytest.mark.timing, pytest.mark.linux("usleep")]


@pytest.mark.sampled
@pytest.mark.parametrize("is_connected", [True, False], ids=["late grant", "handshake"])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (dropins.RedisPy, {}),
        pytest.param(dropins.RedisPyAsyncio, {"blocking_timeout": 30}, marks=pytest.mark.extra),
        pytest.param(dropins.PythonRedisLock, {}, marks=pytest.mark.slow),
        pytest.param(dropins.RedisPy, {"token": "chosen"}, marks=pytest.mark.slow),
        pytest.param(dropins.Pottery, {"raise_on_redis_errors": True}, marks=pytest.mark.slow),
        pytest.param(dropins.PotteryAsyncio, {}, marks=pytest.mark.slow),
    ],
)
def test_a_blocking_acquire_outlasts_a_call_that_keeps_the_gil(
    kind, options, is_connected, masters, monkeypatch
):
    monkeypatch.setattr(dropins, "patient", lambda kind, timeout: kind)
    with scene_of(kind) as scene:
        subject = scene.subject(scene.client(masters[0]), seconds=1)
        if is_connected:
            assert subject.acquire()
            subject.release()
        # After 0.1 s, a timer stalls this process for longer than the 1 s ttl: a call through
        # `PyDLL` keeps the GIL. Pause the server, so that its reply arrives during that stall.
        masters[0].command("CLIENT", "PAUSE", 300)
        stall = threading.Timer(0.1, ctypes.PyDLL(None).usleep, [1_100_000])
        stall.start()
        try:
            assert scene.call(subject.lock.acquire, **options)
        finally:
            stall.join()
        assert masters[0].command("EXISTS", kind.key)


@pytest.mark.extra
def test_a_hung_server_is_not_taken_for_a_stall(masters):
    """The acquire raises after one `socket_timeout`, and does not wait for a second."""
    with redis.Redis.from_url(masters[0].url, socket_timeout=1.5) as client:
        lock = Lock(client, "res", 60)
        with lock:
            pass
        masters.pause(0)
        with Stopwatch() as watch, pytest.raises(redis.TimeoutError):
            lock.acquire(blocking_timeout=20)
        masters.resume(0)
    assert watch.ms < 2 * 1500
