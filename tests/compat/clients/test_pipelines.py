"""A pipeline only queues a command and returns itself, which no drop-in takes for a success."""

from functools import partial
from importlib import import_module
from itertools import product
from operator import eq, ne

import pytest
import redis
from support.dropins import SEVERAL, SINGLE, Aioredlock, RedisPy, RedisPyAsyncio, scene_of

from redlock_fast.compat import redis_lock
from redlock_fast.testing import LocalCluster


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.mark.parametrize(
    ("kind", "verb"),
    [(kind, "acquire") for kind in SINGLE + SEVERAL]
    + [(kind, "acquire_as") for kind in (*SINGLE, Aioredlock)]
    + [(kind, "locked") for kind in SINGLE],
)
def test_a_queued_command_is_not_taken_for_a_success(server, kind, verb):
    server.command("SET", kind.key, "another holder")
    with scene_of(kind) as scene:
        subject = scene.subject(scene.client(server).pipeline())
        with pytest.raises(TypeError, match="not a pipeline"):
            bool(getattr(subject, verb)())
    assert server.command("GET", kind.key) == b"another holder"


def hooked(base):
    """Subclass a lock with hooks that pass their results on."""

    class Hooked(base):
        def do_acquire(self, token):
            self.redis.incr("attempts")
            return super().do_acquire(token)

        def do_release(self, expected_token):
            return super().do_release(expected_token)

    return Hooked


@pytest.mark.parametrize("kind", [RedisPy, RedisPyAsyncio])
@pytest.mark.parametrize("subclass", [lambda base: base, hooked], ids=["plain", "hooked"])
def test_redis_pys_drop_ins_queue_what_their_originals_queue(server, kind, subclass):
    def replies(module, is_transaction, token, timeout, is_taken):
        server.command("FLUSHALL")
        server.command("SCRIPT", "FLUSH")
        if is_taken:
            server.command("SET", "res", "another holder")
        pipeline = client.pipeline(is_transaction)
        lock = scene.call(subclass(import_module(module).Lock), pipeline, "res", timeout)
        scene.call(lock.acquire, token=token)
        if token:
            scene.call(lock.locked)
        if timeout:
            scene.call(lock.extend, 5)
            scene.call(lock.reacquire)
        scene.call(lock.release)
        return scene.call(pipeline.execute), server.command("GET", "res")

    with scene_of(kind) as scene:
        client = scene.client(server)
        for case in product([True, False], [None, "chosen"], [None, 100], [False, True]):
            ours = replies(f"redlock_fast.compat.{kind.drop_in}", *case)
            assert ours == replies(kind.original, *case), case


@pytest.mark.parametrize("kind", [RedisPy, RedisPyAsyncio])
def test_no_test_of_a_queued_result_passes(server, kind):
    with scene_of(kind) as scene:
        lock = scene.subject(scene.client(server).pipeline()).lock
        for verb in lock.acquire, lock.locked, lock.owned:
            result = scene.call(verb)
            for test in bool, partial(eq, False), partial(ne, True):
                with pytest.raises(TypeError, match="not a pipeline"):
                    test(result)
        with pytest.raises(TypeError, match="not a pipeline"):
            scene.call(lock.__enter__ if kind is RedisPy else lock.__aenter__)


@pytest.mark.extra
def test_a_clusters_pipeline_queues_an_acquire_and_a_release():
    with LocalCluster(3) as cluster, redis.RedisCluster.from_url(cluster.nodes[0].url) as client:
        with client.lock("res", 100):  # loads the release script
            pipeline = client.pipeline()
        lock = redis_lock.Lock(pipeline, "res", 100)
        result = lock.acquire(token="chosen")
        with pytest.raises(TypeError, match="not a pipeline"):
            bool(result)
        assert (pipeline.execute(), client.get("res")) == ([True], b"chosen")
        lock.release()
        assert (pipeline.execute(), client.get("res")) == ([1], None)


def test_a_watching_pipeline_runs_its_commands_at_once_and_so_can_lock(server):
    with redis.from_url(server.url) as client, client.pipeline() as pipeline:
        with client.lock("res", 100):  # loads the release script
            pipeline.watch("other")
            assert not redis_lock.Lock(pipeline, "res", 100).acquire(blocking=False)
        with redis_lock.Lock(pipeline, "res", 100):
            assert server.command("EXISTS", "res")
    assert not server.command("EXISTS", "res")
