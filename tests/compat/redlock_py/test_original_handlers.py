"""A handler for redlock-py's own exceptions catches those of the drop-in."""

import pickle
import sys
from unittest import mock

import pytest
import redis
import redlock
from support.helpers import closed_port

from redlock_fast.compat import redlock_py


class FailingUnlock(redlock_py.Redlock):
    def unlock_instance(self, server, resource, val):
        raise redis.ConnectionError("down")


def raised_by(verb):
    """Return the error of a call to a server that is down."""
    lock = redlock_py.Lock(1, "res", b"token")
    with closed_port() as port:
        kind = FailingUnlock if verb == "unlock" else redlock_py.Redlock
        calls = {"lock": ("res", 10_000), "extend": (lock, 10_000), "unlock": (lock,)}
        with (
            kind([f"redis://127.0.0.1:{port}"], retry_count=1, retry_delay=0) as manager,
            pytest.raises(redlock_py.MultipleRedlockException) as caught,
        ):
            getattr(manager, verb)(*calls[verb])
    return caught.value


@pytest.mark.parametrize("verb", ["lock", "extend", "unlock"])
def test_an_outage_raises_the_error_of_both_packages_and_can_be_pickled(verb):
    error = raised_by(verb)
    assert isinstance(error, redlock.MultipleRedlockException)
    assert [isinstance(each, redis.ConnectionError) for each in error.errors] == [True]
    twin = pickle.loads(pickle.dumps(error))
    assert (type(twin), str(twin)) == (redlock_py.MultipleRedlockException, str(error))


def test_an_empty_list_of_servers_raises_the_error_of_both_packages():
    with pytest.raises(redlock.CannotObtainLock, match="no master") as caught:
        redlock_py.Redlock([])
    assert isinstance(caught.value, redlock_py.CannotObtainLock)


@pytest.mark.parametrize("module", [None, redlock_py, mock.Mock()], ids=["none", "ours", "mock"])
def test_another_module_with_the_originals_name_changes_nothing(module, monkeypatch):
    monkeypatch.setitem(sys.modules, "redlock", module)
    assert type(raised_by("lock")) is redlock_py.MultipleRedlockException
