"""Asks Sentinels for their primary, and a Cluster for its slot table. Everything here blocks."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain
from typing import Any, NamedTuple

from redlock_fast._config.masters import Endpoint, MasterOptions
from redlock_fast._io.endpoints import LookupFailed, server_at
from redlock_fast._io.survey import Survey

_SLOTS = 16384
# How long a slow server is waited for where another one can answer in its place.
_PATIENCE_S = 0.1
_MALFORMED = (TypeError, ValueError, LookupError, AttributeError)


class Primary(NamedTuple):
    """The primary of a Sentinel set. Each failover raises the epoch."""

    epoch: int
    endpoint: Endpoint


class SlotRange(NamedTuple):
    """The slots from `first` to `last`, inclusive, and the primary that owns them."""

    first: int
    last: int
    endpoint: Endpoint


def find_primary(options: MasterOptions, timeout_s: float, *, majority: bool = False) -> Primary:
    """Ask all Sentinels at once, and return the primary with the highest epoch.

    Args:
        majority: more than half of all Sentinels, named or not, have to agree on it.

    Raises:
        LookupFailed: there is no such answer.
    """
    service = options.service or ""
    # Only the second command names the new primary during a failover, and it has no epoch.
    state = "SENTINEL", "MASTER", service
    commands: list[Any] = [state, ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service), state]
    if majority:
        commands.append(("SENTINEL", "MYID"))  # one Sentinel under two names counts once
    survey = Survey(timeout_s)
    votes: dict[object, Primary] = {}
    total, agreeing = len(options.seeds), 0
    with closing(survey.run(options.seeds, commands)) as results:
        for sentinel, replies in results:
            try:
                primary, known = _read_primary(replies, options.min_sentinels)
                votes[replies[3] if majority else sentinel.address] = primary
            except _MALFORMED:
                survey.fail("a malformed reply")
                continue
            except LookupFailed as failure:
                survey.fail(failure.cause)
                continue
            total = max(total, known)
            leading, agreeing = Counter(votes.values()).most_common(1)[0]
            if 2 * agreeing > total:
                return leading if majority else max(votes.values())
            if not majority:
                survey.deadline = min(survey.deadline, time.monotonic() + _PATIENCE_S)
    if not votes:
        if any("NOAUTH" in failure.cause for failure in survey.failures):
            survey.fail("their password goes into the option sentinel_password", "CONFIG")
        raise survey.failure("no Sentinel names the primary")
    if not majority:
        return max(votes.values())
    if 2 * len(options.seeds) <= total:
        survey.fail("name all Sentinels in the URL", "CONFIG")
    raise survey.failure(f"quarantine needs a majority of {total} Sentinels, and {agreeing} agree")


def _read_primary(replies: list[Any], min_sentinels: int) -> tuple[Primary, int]:
    """One Sentinel's primary, and how many Sentinels it knows, itself included."""
    before, after = (dict(zip(row[::2], row[1::2], strict=True)) for row in replies[0:3:2])
    epoch, known = int(after[b"config-epoch"]), int(after[b"num-other-sentinels"]) + 1
    if int(before[b"config-epoch"]) != epoch:
        raise LookupFailed("a failover is under way")
    if known < min_sentinels:
        raise LookupFailed("it knows fewer others than min_other_sentinels")
    host, port = replies[1]
    return Primary(epoch, (host.decode("ascii"), int(port))), known


def find_slots(
    options: MasterOptions,
    timeout_s: float,
    healthy: Sequence[Endpoint] = (),
    others: Sequence[Endpoint] = (),
) -> tuple[SlotRange, ...]:
    """The slot table of the first node that has one: of `healthy`, the seeds, then `others`.

    Raises:
        LookupFailed: no node has.
    """
    survey = Survey(timeout_s)
    nodes = chain(_nodes(options, healthy), options.seeds, _nodes(options, others))
    with closing(survey.run(nodes, [("CLUSTER", "SLOTS")], _PATIENCE_S)) as results:
        for node, (rows,) in results:
            asked = node.address.rpartition(":")[0].strip("[]")
            try:
                # "?" is a node that is to announce a host name, and has none.
                ranges = sorted(_read_range(row, asked) for row in rows if row[2][0] != b"?")
            except _MALFORMED:
                survey.fail("a malformed reply")
                continue
            if ranges:
                return tuple(ranges)
            survey.fail("no slot is assigned to a node with an address")
    raise survey.failure("no node tells the Cluster's slots")


def _nodes(options: MasterOptions, known: Sequence[Endpoint]) -> Iterator[MasterOptions]:
    for endpoint in known:
        with suppress(LookupFailed):
            yield server_at(options, endpoint)


def _read_range(row: Any, asked: str) -> SlotRange:
    first, last, (host, port, *_), *_ = row
    if not 0 <= first <= last < _SLOTS:
        raise ValueError
    return SlotRange(int(first), int(last), (host.decode("ascii") if host else asked, int(port)))
