"""Log messages for waiters: an outage, its end, and a wait of more than a minute.

A client logs each warning at most once a minute, however many of its callers are affected.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from redlock_fast._locking.holder import find_holder
from redlock_fast._locking.plan import Plan
from redlock_fast._locking.session import Session
from redlock_fast._locking.telemetry import log_lock, may_warn, shown, warn
from redlock_fast._platform import log
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import NS_PER_MS
from redlock_fast.errors import NoQuorum

LONG_WAIT_NS: Final = 60_000 * NS_PER_MS


def warn_of_outage(session: Session, name: str | bytes, round: Round, now: int) -> bool:
    """Warn that a wait without a limit has no quorum. Returns whether the warning was logged."""
    if not may_warn(session.warned, "outage", now):
        return False
    what = f"waiting for lock {shown(name)} without a limit while there is no quorum"
    warn(session.engine, {}, round, now, what)
    return True


def log_recovery(name: str | bytes) -> None:
    """Log the end of an outage that `warn_of_outage` has reported."""
    log.info("a quorum replies again for lock %s", shown(name), extra={"redlock_resource": name})


def warn_of_long_wait(
    session: Session, name: str | bytes, key: bytes, since_ns: int, limit_ns: int
) -> Plan[None]:
    """Log a long wait, with the key's holder if there is time to ask before `limit_ns`."""
    now = session.driver.now()
    if not may_warn(session.warned, "long wait", now):
        return
    what = f"has been waited for {(now - since_ns) // (1000 * NS_PER_MS)} s"
    with suppress(NoQuorum):
        if now + session.engine.timeouts.reply_ns < limit_ns:
            holder = yield from find_holder(session, name, key)
            if holder is not None and holder.owner is not None and holder.since is not None:
                since = holder.since.isoformat(timespec="seconds")
                what += f"; it is held by {holder.owner} since {since}"
    log_lock(name, what)
