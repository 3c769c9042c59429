# Compiled by Cython, with the C types of redis_lock_steps.pxd.
"""The operations of the drop-ins for redis-py's `Lock`, as generators for threads and asyncio.

They are functions, not methods, so that their names cannot clash with those in users' subclasses.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from redlock_fast._platform.clock import now_ns
from redlock_fast._protocol.round.rules import NS_PER_MS
from redlock_fast.compat._shared.fast_path import main_api, releases
from redlock_fast.compat._shared.fast_path.main_api import acquire, is_adopted
from redlock_fast.compat._shared.fast_path.releases import release_now
from redlock_fast.compat._shared.fast_path.retries import retried
from redlock_fast.compat._shared.one_server.redis_lock_state import (
    can_act,
    can_release,
    drop,
    fast_of,
    held_of,
    held_token,
    is_renewed,
    is_unchanged,
    keep,
    key_of,
    ttl_of,
)
from redlock_fast.compat._shared.steps import Steps
from redlock_fast.compat._shared.values import MAX_SECONDS, ms_of, span
from redlock_fast.errors import NoQuorum

if TYPE_CHECKING:  # a second import runs that module again, but not this one
    from redlock_fast.compat._shared.one_server.redis_lock_base import BaseLock

# A wait that ends this long after its limit shows that the process has stalled.
_STALL_MS: Final = 500
# Extensions to a ttl below this use redis-py's script. Unlike the main API's, it succeeds even
# if the reply arrives after that ttl.
_SHORT_MS: Final = 500


def call(
    lock: BaseLock,
    client: main_api.Client,
    verb: Callable[[], object],
    error: NoQuorum | None = None,
) -> Steps[Any]:
    """Call `verb` with the user's client's retries. Raise `NoQuorum` as a redis-py error."""
    try:
        return (yield from retried(client, (lock.redis,), verb, error))
    except NoQuorum as failure:
        raise lock._rf_failure(failure) from failure


def first_wait_ms(lock: BaseLock, wait_ms: float) -> float:
    """Return the part of a wait after which an outage raises; the rest is only for a taken lock."""
    seconds = lock.outage_timeout
    if type(seconds) is int and 0 <= seconds <= MAX_SECONDS:  # the default; `ms_of` is slower
        return min(wait_ms, seconds * 1000)
    limit_ms = ms_of("outage_timeout", seconds)  # raises unless it is a finite number
    if seconds < 0:
        raise ValueError("outage_timeout: expected no negative number")
    return wait_ms if seconds > MAX_SECONDS else min(wait_ms, limit_ms)


def first_attempt(
    lock: BaseLock,
    client: main_api.Client,
    sleep: float | None,
    wait_ms: float,
    first_ms: float,
    run: Callable[[Steps[None]], Any],
) -> Any:
    """Begin a wait of `wait_ms` with its first `first_ms`. Return the same as `attempt`.

    With `outage_timeout = 0`, that part is a single try, which would pass earlier waiters. If
    there are any, only check for an outage; `acquire_again` then waits behind them.
    """
    tries_before_waiting = first_ms == 0 and wait_ms > 0
    if tries_before_waiting and main_api.has_waiters(client, key_of(lock)):
        return run(_raise_in_outage(lock))
    return attempt(lock, client, sleep, first_ms)


def _raise_in_outage(lock: BaseLock) -> Steps[None]:
    yield from locked(lock)  # any query would do


def attempt(lock: BaseLock, client: Any, sleep: float | None, wait_ms: float = 0) -> Any:
    """Call the fast acquire once. Return the fast lock or None, or an awaitable of that."""
    sleep = lock.sleep if sleep is None else sleep
    return acquire(client, key_of(lock), ttl_of(lock), wait_ms, is_renewed(lock), sleep)


def recover(
    lock: BaseLock,
    client: main_api.Client,
    sleep: float | None,
    wait_ms: float,
    first_ms: float,
    began_ns: int,
    error: NoQuorum,
) -> Steps[Any]:
    """Continue an acquire whose first wait, begun at `began_ns`, has raised `error`.

    A stall of this process can make a grant too late, so a caller with time left repeats that wait.
    Without a visible stall it does so only once: the ttl may be too short for the round trip.
    """
    has_repeated = False
    while _is_late_grant(error):
        spent_ms = (now_ns() - began_ns) // NS_PER_MS
        if wait_ms <= max(spent_ms, first_ms):
            break  # no time is left
        has_stalled = spent_ms > first_ms + _STALL_MS
        if has_repeated and not has_stalled:
            break
        has_repeated = True
        wait_ms -= spent_ms
        began_ns = now_ns()
        try:
            held = yield attempt(lock, client, sleep, min(wait_ms, first_ms))
        except NoQuorum as failure:
            error = failure
            continue
        if held is not None:
            return held
        return (yield from acquire_again(lock, client, sleep, wait_ms, first_ms, began_ns))
    return (yield from acquire_again(lock, client, sleep, wait_ms, first_ms, began_ns, error))


def _is_late_grant(error: NoQuorum) -> bool:
    return any(report.outcome == "granted" for report in error.reports)


def acquire_again(
    lock: BaseLock,
    client: main_api.Client,
    sleep: float | None,
    wait_ms: float,
    first_ms: float,
    began_ns: int,
    error: NoQuorum | None = None,
) -> Steps[Any]:
    """Continue an acquire whose first attempt raised `error`, or found the lock taken."""
    again = partial(attempt, lock, client, sleep)
    held = None if error is None else (yield from call(lock, client, again, error))
    if held is not None or wait_ms <= first_ms:
        return held
    try:
        return (yield again(max(wait_ms - (now_ns() - began_ns) // NS_PER_MS, 0)))
    except NoQuorum as failure:
        return (yield from call(lock, client, again, failure))


def poll(
    lock: BaseLock,
    token: object,
    pause: float | None,
    wait_ms: float,
    clock: Callable[[], float],
    sleep: Callable[[float], object],
    tried_at: float | None,
) -> Steps[bool]:
    """Acquire by calling `do_acquire` repeatedly, as redis-py does.

    Args:
        tried_at: when the caller began a first attempt, which has failed; or None.
    """
    token, pause = lock._rf_token(token), lock.sleep if pause is None else pause
    end = (clock() if tried_at is None else tried_at) + wait_ms / 1000
    while tried_at is not None or not (yield lock.do_acquire(token)):
        tried_at = None
        if not wait_ms or clock() + pause > end:
            return False
        yield sleep(pause)
    lock._rf_keep_token(token)
    return True


def do_acquire(lock: BaseLock, token: object) -> Steps[bool]:
    """Set the key through the user's client. The fast client, if any, then adopts the lock."""
    client = fast_of(lock)
    if not (yield lock._rf_set(token, client)):
        return False
    if client is None:
        return True
    adopt = partial(client.extend_as, key_of(lock), lock._rf_encode(token), ttl_of(lock))
    held = yield from call(lock, client, adopt)
    if keep(lock, held) and is_renewed(lock):
        client.start_renewal(held)
    return held is not None


def locked(lock: BaseLock) -> Steps[bool]:
    """Whether the server has the key, with any token."""
    client = fast_of(lock)
    if client is None:
        return (yield lock.redis.get(lock.name)) is not None
    return bool((yield from call(lock, client, partial(client.locked, key_of(lock)))))


def owned(lock: BaseLock) -> Steps[bool]:
    """Whether the server has the key with the caller's token."""
    token = held_token(held_of(lock))
    if token is None:
        return False
    client = fast_of(lock)
    if client is None:
        stored = yield lock.redis.get(lock.name)
        return stored is not None and lock._rf_encode(stored) == lock._rf_encode(token)
    ask = partial(client.owned_as, key_of(lock), lock._rf_encode(token))
    return bool((yield from call(lock, client, ask)))


def release(lock: BaseLock, by_hook: bool, owner: str) -> Steps[None]:
    """Release the caller's lock, and forget it.

    Args:
        by_hook: `do_release` is overridden.
        owner: the end of the error message for when the caller has no lock.
    """
    held = held_of(lock)
    if held is None:
        raise lock._rf_error("LockError", f"cannot release a lock that {owner}")
    return _release_by_hook(lock, held) if by_hook else _delete(lock, held, True)


def released_at_once(lock: BaseLock) -> bool:
    """Release an ordinary sync fast lock without a generator's overhead.

    Returns False, having done nothing, if the lock needs the general `release`.
    """
    held = held_of(lock)
    if not can_release(lock, held) or is_adopted(held):
        return False
    try:
        released = release_now((lock.redis,), held)
    except BaseException:
        lock._rf_interrupted = held
        raise
    drop(lock, held)
    if not released:
        raise lock._rf_not_owned("release")
    return True


def _release_by_hook(lock: BaseLock, held: Any) -> Steps[None]:
    releases.stop_background(held)
    try:
        yield lock.do_release(held_token(held))
    except lock._rf_errors.LockNotOwnedError:
        drop(lock, held)
        raise
    drop(lock, held)
    if main_api.is_open(held):  # the hook has not called our `do_release`
        # Raised in a finalizer that interrupts a call of the same client. Waiters also poll.
        with suppress(RuntimeError):
            yield main_api.announce_release(held)


def do_release(lock: BaseLock, token: object) -> Steps[None]:
    """Release the lock that has this token."""
    held = held_of(lock)
    return _delete(lock, held if held_token(held) == token else token, False)


def _delete(lock: BaseLock, held: Any, forgets: bool) -> Steps[None]:
    if can_release(lock, held):
        try:
            may_recur = is_adopted(held)
            released = yield from releases.release(
                None, (lock.redis,), held.resource, held, may_recur
            )
        except BaseException as error:
            lock._rf_interrupted = held
            if isinstance(error, NoQuorum):
                raise lock._rf_failure(error) from error
            raise
    elif held is lock._rf_set_directly:
        released = yield lock._rf_script("lua_release", held)
    elif main_api.is_local(held) and main_api.is_released(held):
        # Succeed only when repeating an interrupted release; otherwise another caller released it.
        released = held is lock._rf_interrupted
        if main_api.may_remain(held):
            released |= bool((yield from _delete_token(lock, held)))
        lock._rf_interrupted = None
    else:
        released = yield from _delete_token(lock, held)
    if forgets:
        drop(lock, held)
    if not released:
        raise lock._rf_not_owned("release")


def _delete_token(lock: BaseLock, held: object) -> Steps[Any]:
    releases.stop_background(held)
    client, token = fast_of(lock), held_token(held)
    if client is None:
        return (yield lock._rf_script("lua_release", token))
    token, may_recur = (
        bytes(lock._rf_encode(token)),
        not main_api.is_lock(held) or is_adopted(held),
    )
    try:
        return (yield from releases.release(client, (lock.redis,), key_of(lock), token, may_recur))
    except NoQuorum as error:
        raise lock._rf_failure(error) from error


def extend_fast(lock: BaseLock, held: Any, ttl_ms: int) -> Steps[bool | None]:
    """Set the ttl through the fast lock. Return None if a script must do it; see `is_live`.

    A renewed lock must learn its new ttl, or its renewal would come too late.
    """
    if is_renewed(lock):
        is_fast = main_api.is_open(held) and is_unchanged(lock)
    else:
        is_fast = ttl_ms >= _SHORT_MS and can_act(lock, held)
    if is_fast:
        if (yield from call(lock, main_api.client_of(held), partial(held.extend, span(ttl_ms)))):
            return True
        if held_of(lock) is not held or not main_api.has_expired(held):
            return False  # do not extend by token: another holder may have the same token by now
    return None


def do_extend(lock: BaseLock, seconds: float, replace_ttl: bool) -> Steps[Literal[True]]:
    """Add to the ttl of the caller's lock, or replace it."""
    held, ms = held_of(lock), ms_of("additional_time", seconds)
    extended = (yield from extend_fast(lock, held, ms)) if replace_ttl else None
    if extended is None:
        extended = yield from _extend_by_script(lock, held, ms, replace_ttl)
    if not extended:
        raise lock._rf_not_owned("extend")
    return True


def _extend_by_script(lock: BaseLock, held: object, ms: int, replace_ttl: bool) -> Steps[Any]:
    """Extend through the user's client with a script: only the server knows the remaining ttl."""
    if ms <= 0 and fast_of(lock) and (replace_ttl or (yield lock.redis.pttl(lock.name)) <= -ms):
        # No ttl would be left, so skip the script: before redis-py 8.2, it would delete the key.
        return (yield lock.owned())
    return (yield lock._rf_script("lua_extend", held_token(held), ms, "1" if replace_ttl else "0"))


def do_reacquire(lock: BaseLock) -> Steps[Literal[True]]:
    """Reset the ttl of the caller's lock to its timeout."""
    held, ms = held_of(lock), ms_of("timeout", lock.timeout or 0)
    extended = yield from extend_fast(lock, held, ms)
    if extended is None:
        extended = yield lock._rf_script("lua_reacquire", held_token(held), ms)
    if not extended:
        raise lock._rf_not_owned("reacquire")
    return True
