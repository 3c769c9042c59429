"""A replica may lack a key that its primary has, so that proves no loss."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from support.helpers import HOUR, closed_port, eventually

from redlock_fast import NoQuorum


@pytest.fixture
def address(make_local_masters, make_proxy):
    """An address that leads to a primary, but in `stray` once to a replica that has no link."""
    primary, replica = make_local_masters(2)
    proxy = make_proxy(primary)

    def stray(client, call):
        replica.command("REPLICAOF", "127.0.0.1", nowhere)
        proxy.master = replica
        proxy.reset()
        eventually(lambda: finds_free(client, call))
        proxy.master = primary  # for new connections: the client itself must leave the replica

    def finds_free(client, call):
        with suppress(NoQuorum):
            return not call(client.locked, "sign")

    def come_back(client, call):
        eventually(lambda: finds_free(client, call) is False)

    primary.command("SET", "sign", "only the primary has this")
    with closed_port() as nowhere:
        yield SimpleNamespace(url=proxy.url, replica=replica, stray=stray, come_back=come_back)
    replica.command("REPLICAOF", "NO", "ONE")


@pytest.mark.parametrize("count", [1, 20])
def test_an_extension_that_a_replica_answers_ends_no_lock(api, address, count):
    client = api.client([address])
    locks = api.call(client.acquire_many, [f"job:{i}" for i in range(count)], HOUR)
    address.stray(client, api.call)
    with pytest.raises(NoQuorum, match="READONLY"):
        api.call(client.extend_many, locks)
    address.come_back(client, api.call)
    assert api.call(client.extend_many, locks) == [True] * count


@pytest.mark.parametrize("has_other_readers", [False, True])
def test_a_replica_without_our_lease_ends_no_read_lock(api, address, has_other_readers):
    if has_other_readers:
        assert api.block(api.client([address.replica]).read_lock("job", HOUR)).lock
    client = api.client([address])
    lock = api.block(client.read_lock("job", HOUR)).lock
    address.stray(client, api.call)
    with pytest.raises(NoQuorum, match="READONLY"):
        api.call(lock.extend)
    address.come_back(client, api.call)
    assert api.call(lock.extend)


def test_a_detach_that_a_replica_answers_leaves_the_lock_to_be_adopted(api, address):
    client = api.client([address], owner="sender")  # so `detach` must remove a label
    lock = api.call(client.acquire, "job", HOUR)
    address.stray(client, api.call)
    token = api.call(lock.detach)
    address.come_back(client, api.call)
    assert api.block(client.adopted_lock("job", token, HOUR)).lock.held


def test_a_replica_that_shows_another_holder_ends_the_lock(api, address):
    address.replica.command("SET", "job", "another holder")
    client = api.client([address])
    lock = api.call(client.acquire, "job", HOUR)
    address.stray(client, api.call)
    assert not api.call(lock.extend)
    assert lock.lost


# -- queries


@pytest.mark.parametrize("query", ["owned", "locked", "holder"])
def test_a_query_that_a_replica_answers_ends_no_lock(api, address, query):
    client = api.client([address])
    lock = api.call(client.acquire, "job", HOUR)
    address.stray(client, api.call)
    if query == "owned":
        with pytest.raises(NoQuorum, match="READONLY"):
            api.call(client.owned, lock)
    else:
        assert not api.call(getattr(client, query), "job")
    address.come_back(client, api.call)
    assert lock.held
    assert api.call(client.owned, lock)
