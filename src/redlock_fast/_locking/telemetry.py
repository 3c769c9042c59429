"""What users are told about masters: a report for each in errors, and lines in the log.

Given a fleet and a round that has ended, reads their state. Never: I/O but for logging, decisions.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round
from redlock_fast.errors import Report

log = logging.getLogger("redlock_fast")

# A warning that many calls may have cause for is logged once in so long.
_WARN_EVERY_NS = 60_000_000_000


def shown(resource: str | bytes) -> str:
    """A resource for messages: quoted, escaped, bounded."""
    text = ascii(resource)
    return text if len(text) <= 80 else text[:77] + "..."


def reports_of(fleet: Fleet, round: Round) -> list[Report]:
    """What each master did in this round, in the order of the configuration."""
    rows = []
    for master, (outcome, cause, ms) in zip(fleet.masters, round.outcomes(), strict=True):
        if outcome is None:
            outcome, cause = "unanswered", "not waited for"
        rows.append(Report(master.address, outcome, cause, ms))
    return rows


def log_events(fleet: Fleet) -> None:
    """Log what has become of masters since the last time."""
    with suppress(IndexError):  # other threads may log some of them, or add more
        while True:
            address, word, cause = fleet.events.pop(0)
            extra = {"redlock_master": address, "redlock_outcome": word}
            if word == "recovered":
                log.info("master %s answers again", address, extra=extra)
            elif word == "same server":
                log.warning("master %s %s", address, cause, extra=extra)
            else:
                why = cause and f": {cause}"
                log.warning("master %s fails: %s%s", address, word, why, extra=extra)


def warn(fleet: Fleet, warned: dict[str, int], round: Round, now: int, what: str) -> None:
    """Log a warning with what each master did, unless it was logged lately.

    Args:
        warned: when each warning of this client was logged.
    """
    if now - warned.get(what, -_WARN_EVERY_NS) >= _WARN_EVERY_NS:
        warned[what] = now
        reports = reports_of(fleet, round)
        extra = {"redlock_outcomes": {report.address: report.outcome for report in reports}}
        log.warning("%s: %s", what, "; ".join(map(str, reports)), extra=extra)
