"""A name may look like a key that the client derives for another kind of lock (rules 15 and 19)."""

import pytest
from support.helpers import HOUR, eventually

# For each kind: a name like that of its queue, a block that keeps it waiting, and its own block.
KINDS = {
    "reader": (
        "doc\0readers",
        lambda client: client.write_lock("doc", HOUR),
        lambda client: client.read_lock("doc", HOUR, wait=HOUR),
    ),
    "permit": (
        "api:permits:1",
        lambda client: client.semaphore("api", 1, HOUR),
        lambda client: client.semaphore("api", 1, HOUR, wait=HOUR),
    ),
}
pytestmark = pytest.mark.parametrize(("name", "blocking", "waiting"), KINDS.values(), ids=KINDS)


def entered(api, context):
    block = api.block(context)
    assert block.lock.held
    return block


def start_waiting(api, client, context):
    before = api.call(client.stats)["waiting"]
    block = api.block(context)
    eventually(lambda: api.call(client.stats)["waiting"] > before)
    return block


def test_a_plain_waiter_gets_its_own_key(api, masters, name, blocking, waiting):
    client, rival = api.client(masters), api.client(masters)
    blocker, theirs = entered(api, blocking(rival)), api.call(rival.acquire, name, HOUR)
    other = start_waiting(api, client, waiting(client))
    plain = start_waiting(api, client, client.write_lock(name, HOUR, wait=HOUR))
    blocker.leave()
    other.leave()
    assert not plain.entered.done()
    assert api.call(theirs.release)
    token = api.get(plain.lock, "token").encode()
    assert [each.command("GET", name) for each in masters].count(token) >= 2


def test_a_plain_lock_is_not_handed_over_to_another_kind(api, masters, name, blocking, waiting):
    client, rival = api.client(masters), api.client(masters)
    blocker = entered(api, blocking(rival))
    other = start_waiting(api, client, waiting(client))
    # A hand-over needs a young lock and a sleeping waiter, so offer many.
    for _ in range(100):
        assert api.call(api.call(client.acquire, name, HOUR, wait=0).release)
    assert sum(each.command("EXISTS", name) for each in masters) <= 1
    assert not other.entered.done()
    blocker.leave()
    assert other.lock.held
