"""The operations of the drop-ins for redis-py's `Lock`, as `steps` for threads and for asyncio.

They are functions, not methods, so that they take no names from programs' subclasses.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container
from copy import deepcopy
from functools import partial
from typing import Any, Final, Literal

from redlock_fast._api.arguments import Milliseconds
from redlock_fast._protocol.rules import BACKOFF_FIRST_NS
from redlock_fast.compat._shared import native
from redlock_fast.compat._shared.redis_errors import is_server_error
from redlock_fast.compat._shared.redis_lock_base import BaseLock, held_token
from redlock_fast.compat._shared.steps import Steps
from redlock_fast.compat._shared.values import span
from redlock_fast.errors import NoQuorum

# A caller that may wait learns this soon that the server does not reply, and after that waits only
# for a lock that is held.
PATIENCE_MS: Final = 5_000
# The replies of a server that has lost the key's slot or role; the next connection leads elsewhere.
_MOVED: Final = frozenset(("MOVED", "READONLY"))
# Before this time, the native client would fail a retry without dialling again.
_REDIAL_S: Final = BACKOFF_FIRST_NS / 1e9
# A shorter ttl is set by the original's script, which succeeds even if its reply comes later.
_SHORT_MS: Final = 500


def call(lock: BaseLock, verb: Callable[[], object], error: NoQuorum | None = None) -> Steps[Any]:
    """Call the native client, and again as the `Retry` of the user's client says.

    If the lock has moved to another master, the second attempt finds it there.

    Args:
        error: what the caller's own first attempt has raised.

    Raises:
        RedisError: what redis-py would raise for a server that does not reply.
    """
    if error is None:
        try:
            return (yield verb())
        except NoQuorum as failure:
            error = failure
    first = [] if _has_outcome(error, _MOVED) else [error]

    def attempt() -> Steps[Any]:
        try:
            if first:  # so that `Retry` counts it, and pauses after it
                raise first.pop()
            return (yield verb())
        except NoQuorum as failure:
            if _has_outcome(failure, {"CONFIG"}):
                raise  # `Retry` would also repeat a wrong password
            raise lock._failure(failure) from failure

    retry = _retry_of(lock.redis)
    try:
        if retry is None:
            return (yield from attempt())
        do, fail = lambda: lock._run_steps(attempt()), lambda _: lock._pause(_REDIAL_S)
        return (yield retry.call_with_retry(do, fail))
    except NoQuorum as failure:
        raise lock._failure(failure) from failure


def _has_outcome(error: NoQuorum, outcomes: Container[str]) -> bool:
    return any(report.outcome in outcomes for report in error.reports)


def _retry_of(client: Any) -> Any:
    """A copy of the client's `Retry`, whose backoff may have state; None if it has none."""
    options = client.get_connection_kwargs()
    retry = deepcopy(getattr(client, "retry", None) or options.get("retry"))  # a Cluster's is there
    errors = [*(options.get("retry_on_error") or ()), *getattr(client, "ERRORS_ALLOW_RETRY", ())]
    if retry is not None:
        retry.update_supported_errors(errors)
    return retry


def acquire_again(
    lock: BaseLock, client: native.Client, wait_ms: float, error: NoQuorum | None
) -> Steps[Any]:
    """Go on after a first call of the fast path that raised `error`, or waited `PATIENCE_MS`."""
    acquire = partial(client.acquire, lock._key(), lock._ttl(), wait=0, renew=lock._is_renewed())
    began_s = time.monotonic()
    hold = None if error is None else (yield from call(lock, acquire, error))
    wait_ms -= int((time.monotonic() - began_s) * 1000)
    if hold is not None or wait_ms <= PATIENCE_MS:
        return hold
    try:
        return (yield acquire(wait=wait_ms - PATIENCE_MS))
    except NoQuorum as failure:
        return (yield from call(lock, acquire, failure))


def poll(
    lock: BaseLock,
    token: object,
    pause: float | None,
    wait_ms: float,
    clock: Callable[[], float],
    sleep: Callable[[float], object],
    tried_at: float | None,
) -> Steps[bool]:
    """Acquire by `do_acquire`, as the original does.

    Args:
        tried_at: when the caller began a first attempt, which has failed; or None.
    """
    token, pause = lock._token(token), lock.sleep if pause is None else pause
    end = (clock() if tried_at is None else tried_at) + wait_ms / 1000
    while tried_at is not None or not (yield lock.do_acquire(token)):
        tried_at = None
        if not wait_ms or clock() + pause > end:
            return False
        yield sleep(pause)
    lock._keep_token(token)
    return True


def do_acquire(lock: BaseLock, token: object) -> Steps[bool]:
    """Set the key through the user's client; on the fast path, adopt the lock then."""
    client = lock._fast()
    if not (yield lock._set(token, client)):
        return False
    if client is None:
        return True
    return (yield from _adopt(lock, client, lock._encode(token), lock._ttl()))


def _adopt(lock: BaseLock, client: Any, token: bytes, ttl: Milliseconds) -> Steps[bool]:
    """Extend the key that has this token, and hold it as a new native lock."""
    hold = yield from call(lock, partial(client.extend_as, lock._key(), token, ttl))
    if lock._keep(hold) and lock._is_renewed():
        client.start_renewal(hold)
    return hold is not None


def locked(lock: BaseLock) -> Steps[bool]:
    """Whether the server has the key, with any token."""
    client = lock._fast()
    if client is None:
        return (yield lock.redis.get(lock.name)) is not None
    return bool((yield from call(lock, partial(client.locked, lock._key()))))


def owned(lock: BaseLock) -> Steps[bool]:
    """Whether the server has the key with the caller's token."""
    token = held_token(lock._held())
    if token is None:
        return False
    client = lock._fast()
    if client is None:
        stored = yield lock.redis.get(lock.name)
        return stored is not None and lock._encode(stored) == lock._encode(token)
    return bool((yield from call(lock, partial(client.owned_as, lock._key(), lock._encode(token)))))


def release(lock: BaseLock, by_hook: bool, owner: str) -> Steps[None]:
    """Release the caller's lock, and forget it.

    Args:
        by_hook: `do_release` is overridden.
        owner: ends the message of the error if the caller has no lock.
    """
    held = lock._held()
    if held is None:
        raise lock._error("LockError", f"cannot release a lock that {owner}")
    try:
        if by_hook:
            lock._stop_renewal(held)
            yield lock.do_release(held_token(held))
        else:
            yield from _delete(lock, held)
    except lock._errors.LockNotOwnedError:
        lock._drop(held)
        raise
    lock._drop(held)


def do_release(lock: BaseLock, token: object) -> Steps[None]:
    """Release the lock that has this token."""
    held = lock._held()
    return _delete(lock, held if held_token(held) == token else token)


def await_delete(lock: BaseLock, held: native.Lock) -> Steps[None]:
    """Reconnect for an unsent release as the client's `Retry` says: the process may end next."""
    client = native.client_of(held)
    if any(master["pending_deletes"] for master in client.stats()["masters"]):
        try:
            yield from call(lock, partial(client.locked, lock._key()))
        except Exception as error:
            if not is_server_error(error):  # the work was good (rule 9)
                raise


def _delete(lock: BaseLock, held: object) -> Steps[None]:
    if lock._is_live(held):
        try:
            released = yield held.release()
            if held.release_pending:
                yield from await_delete(lock, held)
        except BaseException:
            lock._interrupted = held
            raise
    elif native.is_local(held) and native.is_released(held):
        released = held is lock._interrupted  # else another caller is releasing it
    else:
        lock._stop_renewal(held)
        client, token = lock._fast(), held_token(held)
        if client is None:
            released = yield lock._script("lua_release", token)
        else:
            # No retry: the deletion is resent anyway, and a second one would not find the key.
            try:
                released = yield client.release_as(lock._key(), lock._encode(token))
            except NoQuorum as error:
                raise lock._failure(error) from error
    if not released:
        raise lock._not_owned("release")


def extend_natively(lock: BaseLock, held: object, ttl_ms: int) -> Steps[bool | None]:
    """Set the ttl through the native lock. None: that is left to a script; see `is_live`.

    A renewed lock needs a native one, or its renewal would come too late, or not at all.
    """
    is_renewed = lock._is_renewed()
    if lock._is_live(held) and (is_renewed or ttl_ms >= _SHORT_MS):
        if (yield from call(lock, partial(held.extend, span(ttl_ms)))):
            return True
        if lock._held() is not held or not native.has_expired(held):
            return False  # by now, its token may be another holder's
    if is_renewed and native.has_expired(held) and (client := lock._fast()):
        return (yield from _adopt(lock, client, held_token(held), span(ttl_ms)))
    return None


def do_extend(lock: BaseLock, seconds: float, replace_ttl: bool) -> Steps[Literal[True]]:
    """Add to the ttl of the caller's lock, or replace it."""
    held, ms = lock._held(), lock._extension_ms(seconds)
    extended = (yield from extend_natively(lock, held, ms)) if replace_ttl else None
    if extended is None:
        extended = yield from _extend_by_script(lock, held, ms, replace_ttl)
    if not extended:
        raise lock._not_owned("extend")
    return True


def _extend_by_script(lock: BaseLock, held: object, ms: int, replace_ttl: bool) -> Steps[Any]:
    """Only the server knows how much time is left to add to."""
    if ms <= 0 and lock._fast() and (replace_ttl or (yield lock.redis.pttl(lock.name)) <= -ms):
        return (yield lock.owned())  # the script of redis-py before 8.2 would delete the key
    return (yield lock._script("lua_extend", held_token(held), ms, "1" if replace_ttl else "0"))


def do_reacquire(lock: BaseLock) -> Steps[Literal[True]]:
    """Reset the ttl of the caller's lock to its timeout."""
    held, ms = lock._held(), lock._extension_ms(lock.timeout or 0)
    extended = yield from extend_natively(lock, held, ms)
    if extended is None:
        extended = yield lock._script("lua_reacquire", held_token(held), ms)
    if not extended:
        raise lock._not_owned("reacquire")
    return True
