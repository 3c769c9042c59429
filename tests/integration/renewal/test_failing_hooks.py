"""Whatever the program's own code raises, other locks are renewed and all losses are reported."""

import asyncio
import logging
from concurrent.futures import Future

import pytest
from support.facades import HANG_S, Tasks
from support.helpers import eventually, is_renewed, vacate

from redlock_fast import LockLost

TTL_MS = 2400
LOGGER = logging.getLogger("redlock_fast")


def handler_of(function):
    handler = logging.Handler()
    handler.emit = function
    return handler


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.sampled
@pytest.mark.parametrize("error", [RuntimeError, asyncio.CancelledError])
@pytest.mark.parametrize("hook", ["handlers", "filters"])
def test_losses_are_reported_and_other_locks_renewed_although_user_callbacks_raise(
    api, masters, monkeypatch, hook, error
):
    def fail(*_):
        raise error

    def on_lost(lock, reason):
        told[lock.resource].set_result(reason)
        raise error

    monkeypatch.setattr(LOGGER, hook, [handler_of(fail) if hook == "handlers" else fail])
    # Use more locks than there are threads that run `on_lost`. If an exception ended such a thread,
    # some losses could then go unreported.
    told = {f"job:{i}": Future() for i in range(10)}
    if isinstance(api, Tasks):  # keep the loop from reporting the callbacks' exceptions
        api.call(asyncio.get_running_loop).set_exception_handler(lambda *_: None)
    client = api.client(masters[:1])
    kept = api.block(client.lock("kept", TTL_MS))
    blocks = [api.block(client.lock(name, TTL_MS, on_lost=on_lost)) for name in told]
    for block in blocks:
        vacate(masters[:1], block.lock.resource)
    assert {each.result(HANG_S) for each in told.values()} == {"foreign"}
    if isinstance(api, Tasks):
        assert all(isinstance(each.ended.exception(HANG_S), LockLost) for each in blocks)
    eventually(is_renewed(masters[0], "kept", TTL_MS))
    kept.leave()


def test_log_records_of_an_asyncio_client_are_handled_in_its_loop(masters, monkeypatch):
    seen = Future()
    handler = handler_of(lambda _: seen.done() or seen.set_result(asyncio.get_running_loop()))
    monkeypatch.setattr(LOGGER, "handlers", [handler])
    with Tasks() as api:
        block = api.block(api.client(masters[:1]).lock("job", 1000))
        vacate(masters[:1], block.lock.resource)
        assert seen.result(HANG_S) is api.call(asyncio.get_running_loop)


@pytest.mark.parametrize("verb", ["extend_many", "release_many"])
def test_an_error_in_a_log_handler_reaches_the_caller_after_all_losses_are_reported(
    api, masters, monkeypatch, verb
):
    client, told = api.client(masters[:1]), []
    locks = api.call(client.acquire_many, ["a", "b", "c", "d"], 60_000)
    for lock in locks:
        api.call(client.start_renewal, lock, on_lost=lambda lock, _: told.append(lock.resource))
        vacate(masters[:1], lock.resource)
    monkeypatch.setattr(LOGGER, "handlers", [handler_of(lambda _: 1 / 0)])
    with pytest.raises(ZeroDivisionError):
        api.call(getattr(client, verb), locks)
    eventually(lambda: sorted(told) == ["a", "b", "c", "d"])
