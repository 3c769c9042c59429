"""A lock is lost as soon as a reply to its client shows that, whichever call gets the reply."""

import pytest
from support.facades import HANG_S
from support.helpers import HOUR, all_have, eventually, keys_of, ms, occupy, vacate, values_of

from redlock_fast import LockLost

SOURCES = ["acquire", "acquire_many", "adopt"]


def adopt(api, client, token, ttl=HOUR):
    """Adopt the lock "job" in a block that lasts until the end of the test."""
    return api.block(client.adopted_lock("job", token, ttl, wait=0)).lock


def take(api, client, source, ttl=HOUR):
    """Get the lock "job" without waiting."""
    if source == "acquire_many":
        return api.call(client.acquire_many, ["job"], ttl)[0]
    lock = api.call(client.acquire, "job", ttl, wait=0)
    if source == "adopt":
        return adopt(api, client, api.call(lock.detach), ttl)
    return lock


def watched(api, client, masters, source):
    """Return a lock that all masters have, and the list of the reasons that `on_lost` gets."""
    lock, reasons = take(api, client, source), []
    eventually(lambda: all(values_of(masters, "job")))
    api.call(client.start_renewal, lock, on_lost=lambda _, reason: reasons.append(reason))
    return lock, reasons


@pytest.mark.parametrize("second", SOURCES)
@pytest.mark.parametrize("first", SOURCES)
def test_a_new_grant_to_the_same_client_ends_the_earlier_lock(api, masters, first, second):
    client = api.client(masters)
    earlier, reasons = watched(api, client, masters, first)
    vacate(masters, "job")
    if second == "adopt":
        token = api.call(take(api, api.client(masters), "acquire").detach)
        if first == "adopt":  # its second lock would keep the next adopter out
            eventually(lambda: all(values_of(masters, "job:adopter")))
            vacate(masters, "job:adopter")
        later = adopt(api, client, token)
    else:
        later = take(api, client, second)
    assert (earlier.lost, later.held) == (True, True)
    assert eventually(lambda: reasons) == ["foreign"]
    assert api.call(client.owned, later)


BLOCKS = {
    "lock": lambda client: client.lock("job", HOUR, wait=0),
    "lock_all": lambda client: client.lock_all(["job"], HOUR, wait=0),
}


@pytest.mark.parametrize("second", BLOCKS)
@pytest.mark.parametrize("first", BLOCKS)
def test_a_new_block_of_the_same_client_ends_the_earlier_block(api, masters, first, second):
    client = api.client(masters)
    earlier = api.block(BLOCKS[first](client))
    assert earlier.lock.held
    eventually(lambda: all(keys_of(masters)))
    vacate(masters, "job")
    assert api.block(BLOCKS[second](client)).lock.held
    assert earlier.lock.lost
    with pytest.raises(LockLost):
        earlier.leave()
    assert api.call(client.locked, "job")


def test_a_writers_grant_ends_the_same_clients_readers_and_the_reverse(api, masters):
    client = api.client(masters)
    readers = [api.block(client.read_lock("job", HOUR)) for _ in range(2)]
    locks = [each.lock for each in readers]
    assert all(locks)
    eventually(lambda: all(each.command("ZCARD", "job") == 3 for each in masters))
    vacate(masters, "job")
    writer = take(api, client, "acquire")
    assert [lock.lost for lock in locks] == [True, True]
    for reader in readers:
        with pytest.raises(LockLost):
            reader.leave()
    all_have(masters, "job", writer.token)
    vacate(masters, "job")
    assert api.block(client.read_lock("job", HOUR)).lock.held
    assert writer.lost


def test_a_new_grant_after_an_expiry_reports_no_loss(api, masters):
    client = api.client(masters)
    spent = take(api, client, "acquire", ms(300))
    assert api.call(client.acquire, "job", HOUR, wait=HANG_S * 1000)
    assert (spent.held, client.stats()["lost"]) == (False, 0)


@pytest.mark.parametrize("after", ["release", "detach", "reader"])
def test_a_new_grant_after_a_release_or_a_detach_or_beside_a_reader_reports_no_loss(
    api, masters, caplog, after
):
    client = api.client(masters)
    if after == "release":
        earlier = take(api, client, "acquire_many")
        waiter = api.start(client.acquire, "job", HOUR, wait=HANG_S * 1000)
        eventually(lambda: api.call(client.stats)["waiting"])
        assert api.call(earlier.release)
        later = waiter.result(HANG_S)
    elif after == "detach":
        earlier = take(api, client, "acquire")
        later = adopt(api, client, api.call(earlier.detach))
    else:
        earlier, later = (api.block(client.read_lock("job", HOUR)).lock for _ in range(2))
    assert (earlier.lost, later.held) == (False, True)
    assert (api.call(client.stats)["lost"], "was lost" in caplog.text) == (0, False)


# -- queries and releases by token


@pytest.mark.parametrize("source", SOURCES)
def test_release_token_ends_a_lock_beside_an_expired_one_of_its_name(api, masters, source):
    client = api.client(masters)
    spent = take(api, client, "acquire", ms(300))
    eventually(lambda: not any(keys_of(masters)))
    lock = api.call(client.acquire_many, ["job"], HOUR)[0]
    if source != "acquire_many":
        api.call(lock.release)
        lock = take(api, client, source)
    assert api.call(client.release_token, "job", lock.token)
    assert (spent.held, lock.lost) == (False, True)


def test_release_token_ends_both_locks_if_a_client_has_adopted_its_own(api, masters):
    client = api.client(masters)
    lock = take(api, client, "acquire")
    adopted = adopt(api, client, lock.token)
    assert (lock.held, adopted.held) == (True, True)
    assert api.call(client.release_token, "job", lock.token)
    assert (lock.lost, adopted.lost) == (True, True)


QUERIES = {
    "owned": lambda api, client, lock: api.call(client.owned, lock),
    "locked": lambda api, client, _: api.call(client.locked, "job"),
    "holder": lambda api, client, _: api.call(client.holder, "job"),
}


@pytest.mark.parametrize("query", QUERIES)
@pytest.mark.parametrize("source", SOURCES)
def test_a_query_ends_a_lock_only_if_a_majority_lacks_its_key(api, masters, source, query):
    client = api.client(masters)
    lock, reasons = watched(api, client, masters, source)
    vacate([masters[0]], "job")
    assert QUERIES[query](api, client, lock)
    assert lock.held
    vacate(masters, "job")
    assert not QUERIES[query](api, client, lock)
    assert (lock.held, lock.lost) == (False, True)
    assert eventually(lambda: reasons) == ["foreign"]


@pytest.mark.parametrize("query", QUERIES)
def test_a_query_ends_a_read_lock_whose_key_is_gone(api, masters, query):
    client = api.client(masters)
    block = api.block(client.read_lock("job", HOUR))
    assert QUERIES[query](api, client, block.lock)
    eventually(lambda: all(keys_of(masters)))
    vacate(masters, "job")
    assert not QUERIES[query](api, client, block.lock)
    assert block.lock.lost
    with pytest.raises(LockLost):
        block.leave()


def test_holder_ends_a_lock_whose_key_has_another_token(api, masters):
    client = api.client(masters)
    lock, _ = watched(api, client, masters, "acquire")
    occupy(masters, "job")
    assert api.call(client.holder, "job")
    assert lock.lost
    assert all(keys_of(masters))


def test_release_token_ends_a_lock_whose_key_had_the_released_token(api, masters):
    client = api.client(masters)
    lock, _ = watched(api, client, masters, "acquire")
    assert not api.call(client.release_token, "job", "0" * 40)
    assert lock.held
    vacate(masters, "job")
    rival = take(api, api.client(masters), "acquire")
    assert api.call(client.release_token, "job", rival.token)
    assert lock.lost


@pytest.mark.parametrize("query", QUERIES)
def test_a_query_reports_no_loss_of_a_lock_that_was_left_to_expire(api, masters, query):
    client = api.client(masters)
    spent = take(api, client, "acquire", ms(300))
    eventually(lambda: not spent.held and not any(keys_of(masters)))
    assert not QUERIES[query](api, client, spent)
    assert client.stats()["lost"] == 0
