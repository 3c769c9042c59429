"""Check a client's log against what really happened to its masters.

A healthy phase must log no failure, and each outage and each recovery must be logged. The rules are
those of "Log messages" in docs/reference/statistics.md. Times are seconds of `time.monotonic`.
"""

import logging
import math
import time
from typing import NamedTuple

# How long an active client may take to notice that a master has failed or recovered: its pause
# before reconnecting, plus the time until its next call.
NOTICE_S = 2.5
# After repeated failures, a master must stay healthy this long to be logged as recovered.
STABLE_S = 10
FAILED_CALL_S = 1  # the maximum time between a failed call and its log record
SILENCES = ("timeout", "suspect")
FINDINGS = ("false failures", "unlogged outages", "unlogged recoveries")


class Record(NamedTuple):
    at: float
    level: int
    master: str  # "" if the record is about something else
    outcome: str
    text: str


class Journal(logging.Handler):
    """Collects a client process's log records, and the periods when it did not run (stalls)."""

    def __init__(self, stall_s):
        super().__init__()
        self.stall_s = stall_s
        self.records = []
        self.stalls = []

    def attach(self):
        logger = logging.getLogger("redlock_fast")
        logger.setLevel(logging.INFO)
        logger.addHandler(self)
        logger.addHandler(errors := logging.StreamHandler())  # any output on stderr fails the run
        errors.setLevel(logging.ERROR)
        logger.propagate = False

    def emit(self, record):
        about = (getattr(record, f"redlock_{what}", "") for what in ("master", "outcome"))
        self.records.append(Record(time.monotonic(), record.levelno, *about, record.getMessage()))

    def note_delay(self, seconds):
        """Record a stall if a sleep overran by more than `stall_s`. `seconds` is the overrun."""
        if seconds > self.stall_s:
            now = time.monotonic()
            self.stalls.append((now - seconds, now + FAILED_CALL_S))


class History:
    """What really happened to the servers.

    Attributes:
        troubles: (start, end) of anything that may make a client log any master as failing.
        outages: (host name, start, end) of a server that certainly refused all writes.
    """

    def __init__(self):
        self.troubles = []
        self.outages = []


class Witness(NamedTuple):
    """One client's log records, stalls and failed calls, while active from `start` to `end`."""

    start: float
    end: float
    records: list[Record]
    stalls: list[tuple[float, float]]
    failed_calls: list[float]
    notice_s: float = NOTICE_S


def gaps(spans, start, end):
    """Yield the parts of the time from `start` to `end` that none of the spans covers."""
    for begins, ends in [*sorted(map(tuple, spans)), (math.inf, math.inf)]:
        if start < min(begins, end):
            yield start, min(begins, end)
        start = max(start, ends)


def is_failure(record):
    return record.outcome not in ("", "recovered", "same server", "eviction")


def findings(history, client):
    """Yield (one of `FINDINGS`, time, description) for each wrong or missing log record."""
    records = [record for record in map(Record._make, client.records) if record.master]
    troubles = [*history.troubles, *client.stalls]
    failed_calls = [(at - FAILED_CALL_S, at + FAILED_CALL_S) for at in client.failed_calls]

    def is_failing(host, at):
        told = [r for r in records if r.master.startswith(host) and r.at <= at]
        return bool(told) and is_failure(told[-1])

    for host, start, end in history.outages:
        for begins, ends in gaps(client.stalls, max(start, client.start), min(end, client.end)):
            if ends - begins >= client.notice_s and not is_failing(host, ends):
                yield FINDINGS[1], ends, f"{host} had failed for {ends - start:.1f} s"
                break

    failed_before = set()
    for record in filter(is_failure, records):
        # A delay too brief to be recorded in `history` can still time out a call with a short wait.
        # So a client may log a master as unresponsive around the time of a failed call.
        excuses = troubles + failed_calls * (record.outcome in SILENCES)
        if not any(start <= record.at <= end for start, end in excuses):
            yield FINDINGS[0], record.at, record.text
        due_s = client.notice_s + STABLE_S * (record.master in failed_before)
        failed_before.add(record.master)
        later = (r.at for r in records if r.master == record.master and r.at > record.at)
        for begins, ends in gaps(troubles + failed_calls, record.at, next(later, client.end)):
            if ends - begins >= due_s:
                yield FINDINGS[2], ends, f"healthy for {ends - begins:.1f} s after: {record.text}"
                break
