"""The exceptions behave like Python's own, and the clients can be patched."""

import copy
import json
import pickle
from unittest import mock

import pytest

import redlock_fast
from redlock_fast import ClosedError, ConfigurationError, LockLost, NoQuorum, NotAcquired, Report
from redlock_fast import asyncio as aio

REPORTS = [Report("127.0.0.1:1", "timeout", "no answer in time", None)]
ERRORS = [
    NotAcquired("lock 'job' is already held", REPORTS, resource="job"),
    NoQuorum("cannot extend lock b'job'", REPORTS, [None], resource=b"job"),
    LockLost("lock 'job' was lost", "foreign", resource="job"),
    ClosedError("the client is closed"),
    ConfigurationError("masters[0]: no host"),
]
every_error = pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)


@every_error
def test_a_pickled_or_copied_exception_keeps_its_type_message_and_attributes(error):
    for other in pickle.loads(pickle.dumps(error)), copy.copy(error):
        assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))
        assert other.resource == error.resource


@every_error
def test_an_exception_rebuilt_from_its_json_encoded_args_keeps_message_and_reason(error):
    other = type(error)(*json.loads(json.dumps(error.args)))
    assert str(other) == str(error)
    assert getattr(other, "reason", None) == getattr(error, "reason", None)


def test_an_exception_message_includes_each_master_report_once():
    assert str(ERRORS[0]) == f"lock 'job' is already held: {REPORTS[0]}"
    assert str(ERRORS[2]) == "lock 'job' was lost"


@every_error
@pytest.mark.parametrize("facade", [redlock_fast, aio])
def test_a_mocked_acquire_can_raise_an_exception_class_without_arguments(facade, error):
    client = facade.Redlock("redis://127.0.0.1:1")
    patch = mock.patch.object(facade.Redlock, "acquire", side_effect=type(error))
    with patch, pytest.raises(type(error)) as caught:
        # The sync mock raises when called. The async mock raises when `send` runs its coroutine.
        client.acquire("job", 10_000).send(None)
    assert caught.value.resource is None
    assert not isinstance(facade.Redlock.acquire, mock.Mock)
