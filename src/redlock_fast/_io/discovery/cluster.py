"""Chooses the slot table of a Cluster, and tells that Cluster from others (rule 20)."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import takewhile
from typing import Any, NamedTuple

from redlock_fast._config.masters import Endpoint, MasterOptions
from redlock_fast._io.discovery.seeds import LATE_S, MALFORMED, rotated
from redlock_fast._io.endpoints import LookupFailed, server_at
from redlock_fast._io.survey import STAGGER_S, Survey
from redlock_fast._protocol.dial import LookupRequest
from redlock_fast._protocol.slots import is_same_cluster, members_of

_SLOTS = 16384
# If the nodes of a user's client object must identify the Cluster, a majority of this many
# suffices. The object may know hundreds.
_MAX_HINTS = 5

# Known Cluster nodes: each one's endpoint, and the name that matched its certificate.
_Known = Sequence[tuple[Endpoint, str | None]]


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


def refresh_slots(request: LookupRequest, survey: Survey) -> SlotTable:
    """Return the expected slot table if the next seed in rotation confirms it, else a new one."""
    options, expected, verify = request.options, request.expected, request.majority
    if expected is not None and options.seeds_vote:
        seeds = rotated(options.seeds, request.turn)
        with closing(_ask_nodes(iter(seeds), survey, 1)) as replies:
            seed, table = next(replies, (None, None))
        if table and seed is seeds[0] and table[:2] == (expected.slots, expected.members):
            return table
        verify = table is not None
    known = request.members, request.healthy, request.others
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
        survey.hurry(has_hints or ours is not None, LATE_S)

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
                survey.hurry(True, STAGGER_S if known or voters > 1 else LATE_S)
            elif not members or (ours and asked_all):
                survey.hurry(True, LATE_S)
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
            except MALFORMED:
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
