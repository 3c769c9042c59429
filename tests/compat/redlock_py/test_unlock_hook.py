"""`unlock` gives an overridden `unlock_instance` the fields of the `Lock`, as the original does."""

from unittest import mock

import pytest
import redis
import redlock
from support.helpers import HOUR

from redlock_fast.compat import redlock_py


@pytest.fixture
def client(masters):
    with redis.Redis.from_url(masters[0].url) as client:
        yield client


@pytest.mark.parametrize("module", [redlock, redlock_py], ids=["original", "drop-in"])
@pytest.mark.parametrize("key", [None, "", "text", b"\xff", 17])
def test_a_hook_that_ignores_the_token_frees_the_lock(client, module, key):
    seen = []

    class Forcing(module.Redlock):
        def unlock_instance(self, server, resource, val):
            seen.append(val)
            server.delete(resource)

    client.set("res", "another holder", px=HOUR)
    Forcing([client]).unlock(module.Lock(0, "res", key))
    assert seen == [key]
    assert not client.exists("res")


def test_a_hook_that_is_set_after_the_acquire_gets_the_key_of_the_lock(client):
    manager, seen = redlock_py.Redlock([client]), []
    lock = manager.lock("res", HOUR)
    manager.unlock_instance = lambda server, *fields: seen.append(fields)
    manager.unlock(lock)
    assert seen == [("res", client.get("res"))]


@pytest.mark.parametrize("how", ["extended", "copied"])
def test_a_key_that_a_patched_client_has_set_is_deleted_through_that_client(client, how):
    manager = redlock_py.Redlock([client])
    with mock.patch.object(client, "set", wraps=client.set):  # so the lock takes the direct path
        lock = manager.lock("res", HOUR)
        lock = manager.extend(lock, HOUR) if how == "extended" else redlock_py.Lock(*lock)
    manager.close()  # which ends only the fast client's releases
    manager.unlock(lock)
    assert not client.exists("res")
