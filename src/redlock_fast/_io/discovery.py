"""Chooses the primary of a Sentinel set, and the slot table of a Cluster.

All I/O goes through a `Survey`, which blocks; the simulator passes a substitute.
`spec/sentinel.cpp` models the choice of a primary.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import takewhile
from typing import Any, NamedTuple

from redlock_fast._config.masters import Endpoint, MasterOptions
from redlock_fast._io.endpoints import LookupFailed, server_at, tls_names
from redlock_fast._io.names import look_up
from redlock_fast._io.survey import STAGGER_S, Survey
from redlock_fast._protocol.dial import LookupRequest, LookupResult
from redlock_fast._protocol.slots import is_same_cluster, members_of

_SLOTS = 16384
# If the nodes of a user's client object must identify the Cluster, a majority of this many
# suffices. The object may know hundreds.
_MAX_HINTS = 5
# How long to wait for a silent seed once the other seeds have given a result. A hung seed must not
# cost the full timeout, which may be a minute.
_LATE_S = 1.5
_MALFORMED = (TypeError, ValueError, LookupError, AttributeError)

# Known Cluster nodes: each one's endpoint, and the name that matched its certificate.
_Known = Sequence[tuple[Endpoint, str | None]]


def discover(answer: LookupResult, question: LookupRequest, survey: Survey) -> None:
    """Fill `answer` with a Sentinel set's primary, a Cluster's slot table or a node's addresses.

    Raises:
        LookupFailed: the servers or DNS gave no usable result.
    """
    options, endpoint = question.options, question.endpoint
    if options.service is not None:
        primary = _confirm_primary(question, survey)
        primary = primary or find_primary(
            options, survey, majority=question.majority, known=question.primary
        )
        answer.epoch, endpoint, answer.minority = primary
    if endpoint is not None:
        server = server_at(options, endpoint)
        answer.endpoint = endpoint
        answer.places = look_up(server)
        answer.tls_names = tls_names(options, server, question.hostname)
    else:
        table = _refresh_slots(question, survey)
        answer.slots, answer.members, answer.hostnames, answer.minority = table


def _in_turn(seeds: Sequence[MasterOptions], turn: int) -> list[MasterOptions]:
    """Rotate the seeds by `turn`, so that they take turns at confirming a result.

    Only the first may confirm it alone. Otherwise the fastest seed would always decide.
    """
    return [seeds[(turn + i) % len(seeds)] for i in range(len(seeds))]


# -- Sentinel --------------------------------------------------------------------------------------


class Primary(NamedTuple):
    """The primary of a Sentinel set.

    Attributes:
        epoch: raised by each failover, and reset by `SENTINEL MONITOR`.
        minority: at most half of the Sentinels in the URL have named it.
    """

    epoch: int
    endpoint: Endpoint
    minority: bool = False


class _Report(NamedTuple):
    """One Sentinel's reply about the primary. `epoch` is None for an imitation of Sentinel."""

    sentinel: object
    endpoint: Endpoint
    epoch: int | None
    known: int  # how many Sentinels this Sentinel knows, including itself

    @property
    def isolated(self) -> bool:
        """Whether this Sentinel knows no others. After losing its state, it may name any server."""
        return self.known == 1 and self.epoch is not None


class _Support(NamedTuple):
    """How strongly the Sentinels support an endpoint as primary. Earlier fields weigh more."""

    majority: bool
    connected: bool  # at least one Sentinel that names the endpoint knows other Sentinels
    epoch: int
    sentinels: int


def _confirm_primary(question: LookupRequest, survey: Survey) -> Primary | None:
    """Return the expected primary if the next Sentinel in rotation confirms it, else None.

    For a view, a majority of the Sentinels must confirm it.
    """
    expected, options, for_view = question.expected, question.options, question.majority
    if expected is None:
        return None
    named = len(options.seeds)
    sentinels, at_once = _in_turn(options.seeds, question.turn), named // 2 + 1 if for_view else 1
    reports: list[_Report] = []
    with closing(_ask_sentinels(options, sentinels, survey, at_once, for_view)) as replies:
        for report in replies:
            if (report.epoch or 0, report.endpoint) != (expected.epoch, expected.endpoint):
                break
            if not for_view and report.sentinel != sentinels[0].address:
                break
            reports.append(report)
            agreeing, total = _count_view(reports, report, named)
            if not for_view or 2 * agreeing > total:
                return Primary(expected.epoch, report.endpoint)
            survey.hurry(True)
    survey.hurry(False)
    return None


def find_primary(
    options: MasterOptions,
    survey: Survey,
    *,
    majority: bool = False,
    known: tuple[int, Endpoint] | None = None,
) -> Primary:
    """Ask all Sentinels at once, and return the primary that most of those in the URL name.

    Without such a majority it waits for all, and the highest epoch decides; see `_Support`.

    Args:
        majority: more than half of all Sentinels, in the URL or not, must agree, also on the epoch.
        known: the epoch and endpoint of the primary that the client was connected to. If half of
            the Sentinels name it, no other can have a majority, so the rest get little time.

    Raises:
        LookupFailed: no Sentinel names a primary, or too few agree.
    """
    named = len(options.seeds)
    reports: list[_Report] = []
    with closing(_ask_sentinels(options, options.seeds, survey, named, majority)) as replies:
        for report in replies:
            reports.append(report)
            if majority:
                agreeing, total = _count_view(reports, report, named)
                if 2 * agreeing > total and report.epoch is not None:
                    return Primary(report.epoch, report.endpoint)
                continue
            best, endpoint = _rank(reports, named)[0]
            if best.majority and (best.connected or best.sentinels > 1):
                break
            if report.isolated:
                survey.ask_next_address()
            stays = (
                (best.epoch, endpoint) == known and best.connected and 2 * best.sentinels >= named
            )
            survey.hurry(True, STAGGER_S if stays else _LATE_S)
    if not reports:
        if any("NOAUTH" in failure.cause for failure in survey.failures):
            survey.fail("their password goes into the option sentinel_password", "CONFIG")
        raise survey.failure("no Sentinel names the primary")
    if majority:
        agreeing, total = max(_count_view(reports, report, named) for report in reports)
        if 2 * named <= total:
            survey.fail("name all Sentinels in the URL", "CONFIG")
        text = f"quarantine needs a majority of {total} Sentinels, and {agreeing} agree"
        raise survey.failure(text)
    (best, endpoint), *rivals = _rank(reports, named)
    if rivals and rivals[0][0] == best and any(each.epoch is not None for each in reports):
        raise survey.failure("the Sentinels name different primaries, and none has a majority")
    # An isolated Sentinel fails over without the others' votes, so its epoch proves nothing.
    trusted = best.majority or best.connected
    return Primary(best.epoch if trusted else 0, endpoint, not best.majority)


def _rank(reports: list[_Report], named: int) -> list[tuple[_Support, Endpoint]]:
    """The endpoints that were reported, the best supported first."""
    ranking = []
    for endpoint in {report.endpoint for report in reports}:
        agreeing = [report for report in reports if report.endpoint == endpoint]
        connected = [report for report in agreeing if not report.isolated]
        count = len({report.sentinel for report in agreeing})
        epoch = max(report.epoch or 0 for report in connected or agreeing)
        ranking.append((_Support(2 * count > named, bool(connected), epoch, count), endpoint))
    return sorted(ranking, reverse=True)


def _count_view(reports: list[_Report], one: _Report, named: int) -> tuple[int, int]:
    """Return (Sentinels that report the same primary and epoch as `one`, all Sentinels)."""
    same = [each for each in reports if (each.endpoint, each.epoch) == (one.endpoint, one.epoch)]
    return len({each.sentinel for each in same}), max(named, *(each.known for each in same))


def _ask_sentinels(
    options: MasterOptions,
    sentinels: Sequence[MasterOptions],
    survey: Survey,
    at_once: int,
    for_view: bool,
) -> Generator[_Report, None, None]:
    service = options.service or ""
    # During a failover only GET-MASTER-ADDR-BY-NAME names the new primary. It gives no epoch, so
    # SENTINEL MASTER reads the epoch before and after it.
    state = "SENTINEL", "MASTER", service
    commands: list[Any] = [state, ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service), state]
    if for_view:
        commands.append(("SENTINEL", "MYID"))  # one Sentinel under two names counts once
    with closing(survey.run(sentinels, commands, at_once)) as results:
        for sentinel, replies in results:
            try:
                report = _read_report(replies, bytes(replies[3]) if for_view else sentinel.address)
            except _MALFORMED:
                survey.reject("a malformed reply")
                continue
            if report is None:
                survey.reject("a failover is under way")
            elif report.known < options.min_sentinels:
                survey.reject("it knows fewer others than min_other_sentinels")
            elif for_view and report.epoch is None:
                survey.reject("it reports no config-epoch, which a quarantine needs", "CONFIG")
            else:
                yield report


def _read_report(replies: list[Any], sentinel: object) -> _Report | None:
    """Parse one Sentinel's replies. None: its epoch changed between them."""
    before, after = (dict(zip(row[::2], row[1::2], strict=True)) for row in replies[0:3:2])
    epoch = after.get(b"config-epoch")
    if before.get(b"config-epoch") != epoch:
        return None
    host, port = replies[1]
    known = int(after.get(b"num-other-sentinels", 0)) + 1
    endpoint = host.decode("ascii"), int(port)
    return _Report(sentinel, endpoint, None if epoch is None else int(epoch), known)


# -- Cluster ---------------------------------------------------------------------------------------


class SlotRange(NamedTuple):
    """The slots from `first` to `last`, inclusive, and the primary that owns them."""

    first: int
    last: int
    endpoint: Endpoint


class SlotTable(NamedTuple):
    """A reply to CLUSTER SLOTS.

    Attributes:
        members: the IDs of its nodes.
        hostnames: the names that primaries announce beside their endpoints.
        minority: the table is of a new Cluster, which at most half of the seeds reported.
    """

    ranges: tuple[SlotRange, ...]
    members: frozenset[bytes]
    hostnames: dict[Endpoint, str]
    minority: bool = False


# The votes for one Cluster: the first slot table received from it, and the seeds that belong to it.
_Ballot = tuple[SlotTable, set[str]]


def _refresh_slots(question: LookupRequest, survey: Survey) -> SlotTable:
    """Return the expected slot table if the next seed in rotation confirms it, else a new one."""
    options, expected, verify = question.options, question.expected, question.majority
    if expected is not None and options.seeds_vote:
        seeds = _in_turn(options.seeds, question.turn)
        with closing(_ask_nodes(iter(seeds), survey, 1)) as replies:
            seed, table = next(replies, (None, None))
        if table and seed is seeds[0] and table[:2] == (expected.slots, expected.members):
            return table
        verify = table is not None
    known = question.members, question.healthy, question.others
    return find_slots(options, survey, *known, verify=verify)


def find_slots(
    options: MasterOptions,
    survey: Survey,
    members: frozenset[bytes] = frozenset(),
    healthy: _Known = (),
    others: _Known = (),
    *,
    verify: bool = False,
) -> SlotTable:
    """Return the first slot table received from the Cluster whose node IDs are `members`.

    Any server may have a node's address by now, so only the seeds can name another Cluster. They
    do so by a majority, or by the most votes if no node of the known Cluster replies. The nodes
    that a client object has found are asked only if neither a seed nor that Cluster replies.

    Args:
        healthy, others: known nodes; those that have a working connection, and the rest.
        verify: wait for the seeds, even if a node of the known Cluster has replied.

    Raises:
        LookupFailed: there is no table, or the seeds disagree.
    """
    seeds = options.seeds if options.seeds_vote else ()
    hints = options.hints() if options.hints else []
    foreign: set[str] = set()
    known = list(_nodes(options, healthy[:1])), _nodes(options, [*healthy[1:], *others])
    table = _choose_table(survey, members, seeds, len(seeds), foreign, *known, verify, bool(hints))
    if table is None and hints:
        found = _nodes(replace(options, remap=None), [(endpoint, None) for endpoint in hints])
        # The user's client object may still list addresses that now belong to another Cluster.
        voters = [node for node in found if not seeds or node.address not in foreign]
        count = min(len(voters), _MAX_HINTS)
        table = _choose_table(survey, members, voters, count, foreign)
    if table is None:
        raise survey.failure("no node tells the Cluster's slots")
    return table


def _choose_table(
    survey: Survey,
    members: frozenset[bytes],
    seeds: Sequence[MasterOptions],
    voters: int,
    foreign: set[str],
    healthy: Sequence[MasterOptions] = (),
    others: Iterable[MasterOptions] = (),
    verify: bool = False,
    has_hints: bool = False,
) -> SlotTable | None:
    """Choose a slot table by the rules of `find_slots`, or return None if there is none.

    Args:
        voters: the count of seeds, of which more than half decide.
        foreign: collects the addresses at which another Cluster replies.
        has_hints: there are more servers to ask if these are silent.
    """
    ours: SlotTable | None = None
    ballots: list[_Ballot] = []
    # A seed may be cut off from the other nodes, so the table of a healthy node is preferred.
    awaits_node = bool(healthy)
    asked_all = False

    def servers() -> Iterator[MasterOptions]:
        nonlocal asked_all
        yield from (*healthy, *seeds)
        yield from takewhile(lambda _: ours is None, others)
        asked_all = True
        survey.hurry(has_hints or ours is not None, _LATE_S)

    at_once = max(voters + len(healthy), 1) if verify or not members else 1
    survey.hurry(False)
    with closing(_ask_nodes(servers(), survey, at_once)) as replies:
        for node, table in replies:
            is_seed = any(node is seed for seed in seeds)
            if not verify and is_same_cluster(table.members, members, True):
                return table
            if is_same_cluster(table.members, members):
                if ours is None or (awaits_node and not is_seed):
                    ours = table
                awaits_node &= is_seed
            elif members:
                foreign.add(node.address)
                survey.reject("a server of another Cluster has a node's address")
            if is_seed:
                _vote(ballots, table, node.address, members)
            votes = len(ballots[0][1]) if ballots else 0
            known = bool(ballots) and is_same_cluster(ballots[0][0].members, members, True)
            # To leave the known Cluster takes a majority, so half of the seeds suffice to stay.
            if 2 * votes + known > voters:
                if not members or (known and not awaits_node):
                    break
                # If the only seed names another Cluster, wait longer for its other addresses.
                survey.hurry(True, STAGGER_S if known or voters > 1 else _LATE_S)
            elif not members or (ours and asked_all):
                survey.hurry(True, _LATE_S)
    if not ballots:
        return ours
    leader, agreeing = ballots[0]
    decided, known = 2 * len(agreeing) > voters, is_same_cluster(leader.members, members)
    rivals = [table for table, votes in ballots[1:] if len(votes) == len(agreeing)]
    # After a split, two Clusters may each have half of the known node IDs.
    is_split = any(is_same_cluster(table.members, members) for table in rivals)
    if ours and not is_split and (_agree(ours, leader) if known else not decided):
        return ours
    if rivals:
        raise survey.failure("the seeds belong to different Clusters, and none has a majority")
    return leader._replace(minority=bool(members) and not known and not decided)


def _agree(one: SlotTable, other: SlotTable) -> bool:
    """Return whether both tables describe the same Cluster."""
    first, second = one.members, other.members
    return is_same_cluster(first, second) and is_same_cluster(second, first)


def _vote(ballots: list[_Ballot], table: SlotTable, seed: str, members: frozenset[bytes]) -> None:
    """Add a seed's vote for its table's Cluster. Sort by votes; the known Cluster wins a tie."""
    for other, seeds in ballots:
        if _agree(other, table):
            seeds.add(seed)
            break
    else:
        ballots.append((table, {seed}))
    ballots.sort(key=lambda ballot: (-len(ballot[1]), -len(ballot[0].members & members)))


def _nodes(options: MasterOptions, known: _Known) -> Iterator[MasterOptions]:
    for endpoint, tls_name in known:
        with suppress(LookupFailed):
            yield server_at(options, endpoint, tls_name)


def _ask_nodes(
    nodes: Iterator[MasterOptions], survey: Survey, at_once: int
) -> Generator[tuple[MasterOptions, SlotTable], None, None]:
    with closing(survey.run(nodes, [("CLUSTER", "SLOTS")], at_once)) as results:
        for node, (rows,) in results:
            try:
                table = _read_table(rows, node.address.rpartition(":")[0].strip("[]"))
            except _MALFORMED:
                survey.reject("a malformed reply")
                continue
            if table.ranges:
                yield node, table
            else:
                survey.reject("no slot is assigned to a node with an address")


def _read_table(rows: Any, asked: str) -> SlotTable:
    """Parse a reply to CLUSTER SLOTS. An empty host stands for `asked`, the replying server."""
    ranges, hostnames = [], {}
    for first, last, (host, port, *more), *_ in rows:
        if not 0 <= first <= last < _SLOTS:
            raise ValueError
        if host == b"?":  # the node is configured to announce a host name, but has none
            continue
        endpoint = host.decode("ascii") if host else asked, int(port)
        ranges.append(SlotRange(int(first), int(last), endpoint))
        metadata = more[1] if len(more) > 1 and isinstance(more[1], list) else []
        if name := dict(zip(metadata[::2], metadata[1::2], strict=False)).get(b"hostname"):
            hostnames[endpoint] = name.decode("ascii", "replace")
    return SlotTable(tuple(sorted(ranges)), members_of(rows), hostnames)
