"""A lock is lost as soon as a reply to its client shows that, whichever call gets the reply."""

import pytest
from support.facades import HANG_S
from support.helpers import HOUR, all_have, eventually, keys_of, ms, vacate

from redlock_fast import LockLost

SOURCES = ["acquire", "acquire_many", "adopt"]


def take(api, client, source, ttl=HOUR):
    """Get the lock "job" without waiting."""
    if source == "acquire_many":
        return api.call(client.acquire_many, ["job"], ttl)[0]
    lock = api.call(client.acquire, "job", ttl, wait=0)
    if source == "adopt":
        return api.call(client.adopt, "job", api.call(lock.detach), ttl)
    return lock


def watched(api, client, masters, source):
    """Return a lock that all masters have, and the list of the reasons that `on_lost` gets."""
    lock, reasons = take(api, client, source), []
    eventually(lambda: all(keys_of(masters)))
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
        later = api.call(client.adopt, "job", token, HOUR)
    else:
        later = take(api, client, second)
    assert (earlier.lost, later.held) == (True, True)
    assert eventually(lambda: reasons) == ["foreign"]
    assert api.call(client.owned, later)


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
