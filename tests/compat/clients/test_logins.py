"""A drop-in logs in wherever its client does, and nowhere else."""

import pytest
import redis
from support.dropins import SEVERAL, SINGLE, RedisPy, scene_of

from redlock_fast.compat.redis_lock import Lock
from redlock_fast.testing import LocalCluster, LocalSentinel


def works(call):
    try:
        return bool(call())
    except redis.RedisError:
        return False


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_a_resp3_client_may_have_a_needless_password(kind, masters):
    with scene_of(kind) as scene:
        subject = scene.subject(scene.client(masters[0], password="needless", protocol=3))
        assert subject.acquire()
        subject.release()
        assert not masters[0].command("EXISTS", kind.key)


@pytest.mark.parametrize("options", [{}, {"protocol": 2}, {"protocol": 3}])
@pytest.mark.parametrize("rules", ["nopass", "nopass off", ">word", ">other"])
def test_a_password_is_accepted_exactly_if_the_clients_is(masters, options, rules):
    with redis.Redis(port=masters[0].port) as admin, scene_of(RedisPy) as scene:
        admin.execute_command("ACL", "SETUSER", "default", *rules.split())
        try:
            client = scene.client(masters[0], password="word", **options)
            assert works(scene.subject(client).acquire) == works(client.ping)
        finally:
            admin.execute_command("ACL", "SETUSER", "default", "on", "nopass")


@pytest.mark.extra
def test_a_needless_password_is_accepted_by_a_cluster():
    with LocalCluster() as servers:
        client = redis.RedisCluster("127.0.0.1", servers.nodes[0].port, password="x", protocol=3)
        with client, Lock(client, "res", 100):
            assert client.exists("res")


@pytest.mark.extra
def test_a_needless_password_is_accepted_by_sentinels():
    login = {"password": "x", "protocol": 3}
    with LocalSentinel(sentinels=1) as servers:
        seeds = [("127.0.0.1", servers.sentinels[0].port)]
        manager = redis.Sentinel(seeds, sentinel_kwargs=login, **login)
        client = manager.master_for(servers.service)
        with manager.sentinels[0], client, Lock(client, "res", 100):
            assert client.exists("res")
