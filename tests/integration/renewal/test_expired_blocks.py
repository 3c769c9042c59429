"""An expired lock's key may outlast it. That key keeps others out until the lock's block ends."""

import pytest
from support.helpers import HOUR, eventually

from redlock_fast import LockLost

KINDS = {
    "lock": lambda client, **options: client.lock("res", 1000, **options),
    "group": lambda client, **options: client.lock_all(["res"], 1000, **options),
    "nested": lambda client, **options: client.lock("res", 1000, reentrant=True, **options),
}


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_an_expired_key_is_deleted_when_its_block_ends_and_not_before(api, masters, make):
    master, client = masters[0], api.client([masters[0]])
    options = {"cancel": False} if hasattr(client, "aclose") else {}
    block = api.block(make(client, renew=False, **options))
    assert block.lock
    master.command("PEXPIRE", "res", HOUR)  # as by a renewal whose reply was lost
    eventually(lambda: api.call(client.stats)["lost"])
    assert api.call(client.acquire, "res", HOUR, wait=0) is None  # a delete would run before it
    with pytest.raises(LockLost):
        block.leave()
    eventually(lambda: not master.keys())


def test_the_key_is_deleted_if_the_loss_ends_the_block_or_there_is_none(api, masters):
    master, client = masters[0], api.client([masters[0]])
    block = api.block(client.lock("block", 1000, renew=False))
    lock = api.call(client.acquire, "no block", 1000, renew=True)
    api.call(client.start_renewal, lock, max_hold=1000)
    assert block.lock
    for name in "block", "no block":
        master.command("PEXPIRE", name, HOUR)
    eventually(lambda: api.call(client.stats)["lost"] == 2)
    with pytest.raises(LockLost):
        block.leave()
    eventually(lambda: not master.keys())


def test_a_late_extension_in_the_block_of_an_acquired_lock_leaves_the_key(api, masters):
    master, client = masters[0], api.client([masters[0]])
    block = api.block(api.call(client.acquire, "res", 1000))
    master.command("PEXPIRE", "res", HOUR)
    eventually(lambda: block.lock.lost)
    assert not api.call(block.lock.extend)
    assert api.call(client.acquire, "res", HOUR, wait=0) is None
    with pytest.raises(LockLost):
        block.leave()
    eventually(lambda: not master.keys())
