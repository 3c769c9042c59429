"""A planned Sentinel failover neither loses a transferred lock, nor restores a released one."""

from contextlib import suppress

import pytest
import redis
from support.facades import HANG_S
from support.helpers import HOUR, eventually

from redlock_fast import LockEnded
from redlock_fast._io.lookups.subscription import CHANNELS
from redlock_fast.testing import LocalSentinel

pytestmark = pytest.mark.extra


@pytest.fixture
def servers():
    with LocalSentinel() as servers:
        for sentinel in servers.sentinels:  # a busy machine must cause no failover
            sentinel.command("SENTINEL", "SET", "locks", "down-after-milliseconds", 60_000)
        yield servers


def is_subscribed(sentinel):
    return b" sub=%d " % len(CHANNELS) in sentinel.command("CLIENT", "LIST")


def is_primary(server):
    with suppress(OSError, redis.ConnectionError):  # its promotion closes its connections
        return server.command("ROLE")[0] == b"master"
    return False


@pytest.mark.timing
def test_locks_that_are_adopted_before_during_and_after_a_failover_stay_held(servers, api):
    def adopt(name):
        block = api.block(client.adopted_lock(name, tokens[name], 2 * HOUR))
        assert block.lock.held
        return block

    (old, new), client = servers.nodes, api.client([servers])
    names = "before", "during", "after"
    tokens = {name: api.call(api.call(client.acquire, name, HOUR).detach) for name in names}
    blocks = [adopt("before")]
    eventually(lambda: len(new.keys()) == 4 and all(map(is_subscribed, servers.sentinels)))
    servers.sentinels[0].command("SENTINEL", "FAILOVER", "locks")
    eventually(lambda: is_primary(new))
    blocks.append(adopt("during"))
    eventually(lambda: servers.primary is new, HANG_S)
    blocks.append(adopt("after"))
    for name, block in zip(names, blocks, strict=True):
        # An adoption keeps the token, so the key is valid on whichever server has missed it.
        assert old.command("GET", name) == new.command("GET", name) == tokens[name].encode()
        assert api.call(block.lock.extend)
        block.leave()
    assert new.keys() == []


def test_a_lock_that_is_released_by_token_after_a_failover_does_not_return(servers, make_client):
    client = make_client([servers])
    extended, renewed = client.acquire("extended", HOUR), client.acquire("renewed", HOUR)
    detached = client.acquire("detached", HOUR).detach()
    eventually(lambda: all(len(node.keys()) == 3 for node in servers.nodes))
    new = servers.failover()
    eventually(lambda: extended.extend(2 * HOUR) and new.command("PTTL", "extended") > HOUR)
    operator = make_client([servers])
    assert operator.release_token("extended", extended.token)
    assert operator.release_token("detached", detached)
    assert not extended.extend()
    with pytest.raises(LockEnded), client.adopted_lock("detached", detached, HOUR):
        pytest.fail("adopted")
    assert renewed.extend(6000)  # so that its renewal is soon due
    client.start_renewal(renewed)
    assert operator.release_token("renewed", renewed.token)
    assert renewed.wait_lost(HANG_S * 1000)
    assert renewed.lost
    eventually(lambda: new.keys() == [])
