"""A pipeline only queues a command and returns itself, which no drop-in takes for a success."""

import pytest
import redis
from support.dropins import SEVERAL, SINGLE, Aioredlock, scene_of

from redlock_fast.compat import redis_lock


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.mark.parametrize(
    ("kind", "verb"),
    [(kind, "acquire") for kind in SINGLE + SEVERAL]
    + [(kind, "acquire_as") for kind in (*SINGLE, Aioredlock)]
    + [(kind, "locked") for kind in SINGLE],
)
def test_a_pipeline_is_refused(server, kind, verb):
    server.command("SET", kind.key, "another holder")
    with scene_of(kind) as scene:
        subject = scene.subject(scene.client(server).pipeline())
        with pytest.raises(TypeError, match="not a pipeline"):
            getattr(subject, verb)()
    assert server.command("GET", kind.key) == b"another holder"


def test_a_watching_pipeline_runs_its_commands_at_once_and_so_can_lock(server):
    with redis.from_url(server.url) as client, client.pipeline() as pipeline:
        with client.lock("res", 100):  # loads the release script
            pipeline.watch("other")
            assert not redis_lock.Lock(pipeline, "res", 100).acquire(blocking=False)
        with redis_lock.Lock(pipeline, "res", 100):
            assert server.command("EXISTS", "res")
    assert not server.command("EXISTS", "res")
