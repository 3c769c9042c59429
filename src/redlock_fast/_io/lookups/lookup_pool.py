"""Keeps the TLS connections of lookups, whose handshakes would overload small servers.

A kept connection must lead to the same decision as a new one. So each query ends with *checks*:
commands that show whether the server has room for the connection, and whether it is cut off from
its peers. docs/internals/lookups.md lists the rules.

The pool has no thread or timer, so connections expire only at the next lookup. Nor has it a lock,
because a signal handler or finalizer may close it. A thread uses a connection only after it has
claimed its key, with the atomic `dict.setdefault`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from typing import Any

import hiredis

from redlock_fast._config.masters import MasterOptions, Place
from redlock_fast._io.lookups.endpoints import LookupFailed
from redlock_fast._io.lookups.headroom import has_room
from redlock_fast._io.lookups.lookup_connection import (
    FAILURES,
    Command,
    Events,
    Exchange,
    LookupConnection,
    Query,
    probe,
    wait_for,
)
from redlock_fast._platform.clock import now_ns
from redlock_fast._platform.entropy import draw_jitter

_SECOND_NS = 1_000_000_000
# A silent connection may have been dropped, or its server may be busy, and new handshakes would
# keep it so. A probe tells those apart, as in `_protocol/node/spare.pxi`. It follows this silence.
_SILENCE_NS = _SECOND_NS // 2
# The same if the primary's connection has just failed too. A short lock cannot wait longer.
_RECONNECT_SILENCE_NS = _SECOND_NS // 20
# The time between two probes, and the limit for each.
_PROBE_NS = _SECOND_NS
# The least wait after a probe's answer, because a server that has just resumed is about to reply.
_GRACE_NS = _SECOND_NS // 20
# After this silence the connection is replaced anyway, because a firewall may drop probes.
_MAX_SILENCE_NS = 10 * _SECOND_NS
# A balancer may be pointed elsewhere, so a connection lasts only once to twice this long for each
# seed. A client's rate of handshakes is then the same for any number of seeds.
_AGE_PER_SEED_NS = 30 * _SECOND_NS
# Failed lookups follow each other quickly, so they end a responsive connection only at this age.
_MIN_AGE_NS = _SECOND_NS
# How long nothing is kept or checked after a check has failed. ACL LOG merges equal refusals that
# are less than a minute apart, so the repeats do not fill it.
_PAUSE_NS = 30 * _SECOND_NS
# Sentinels send each other their configuration every 2 s.
_HELLO_MS = 4000

_Key = tuple[Place, str | None]  # an address, and the name that its certificate must have


class _Kept:
    """A connection of the pool, with the handshake or request that a lookup has left unfinished."""

    def __init__(self, connection: LookupConnection, query: Query, group: MasterOptions) -> None:
        self.connection = connection
        self.server = query.server
        self.tls_context = query.tls_context()
        self.is_checked = False
        age_ns = _AGE_PER_SEED_NS * len(group.seeds) * (1 + draw_jitter())
        self.opened_ns = now_ns()
        self.expires_ns = self.opened_ns + int(age_ns)
        self.place = query.place
        self._probe_ns = 0  # the earliest time for the next probe
        self._note_progress()
        self._awaited: Events = {}

    def is_silent(self) -> bool:
        """Is a reply outstanding, of which nothing new has arrived?"""
        awaited = self._awaited
        return bool(awaited) and not wait_for(awaited, 0)

    def start(self, exchange: Exchange) -> None:
        """Set the exchange that `finish` runs. The previous one must have ended."""
        self._exchange = exchange

    def finish(self, silence_ns: int | None = None) -> Exchange:
        """Return the exchange's result, or None if it had ended. Closing this only suspends it.

        Args:
            silence_ns: the silence after which to probe the server; None: only wait.

        Raises:
            TimeoutError: the connection seems to have been dropped.
        """
        while True:
            now = now_ns()  # read first, so that a stall of this process is no silence
            if not self.is_silent():
                try:
                    self._awaited = next(self._exchange)
                except StopIteration as done:
                    self._awaited = {}
                    return done.value
                self._note_progress()
            elif silence_ns is not None:
                if now >= self._overdue_ns:
                    raise TimeoutError
                if now >= max(self.active_ns + silence_ns, self._probe_ns):
                    yield from self._probe()
                    if self.is_silent():  # else yield, so that the survey sees the progress
                        continue
            yield self._awaited

    def _note_progress(self) -> None:
        self.active_ns = now_ns()
        self._overdue_ns = self.active_ns + _MAX_SILENCE_NS

    def _probe(self) -> Exchange:
        """Probe the server. If it answers, give the silent connection only a little more time."""
        began_ns = now_ns()
        self._probe_ns = began_ns + _PROBE_NS
        with closing(probe(self.place, self.server)) as steps:
            # Its events are only polled, or the survey would count them as the server's progress.
            for _ in steps:
                yield {}
                if not self.is_silent() or now_ns() >= self._probe_ns:
                    return
        took_ns = now_ns() - began_ns
        self._overdue_ns = now_ns() + max(_GRACE_NS, 2 * took_ns)
        while self.is_silent() and now_ns() < self._overdue_ns:
            yield {}


class LookupPool:
    """One client's connections to the Sentinels of one set, or to the nodes of one Cluster."""

    def __init__(self, group: MasterOptions) -> None:
        self.kept: dict[_Key, _Kept] = {}
        self._group = group
        self._claims: dict[_Key, object] = {}
        self._lookups = 0
        self._paused_until_ns = 0
        self._is_closed = False
        self._checks: list[Command] = [("INFO", "clients")]
        if group.sharded:
            self._checks.append(("CLUSTER", "INFO"))
        elif len(group.seeds) == 1:  # several Sentinels would outvote one that is cut off
            self._checks.append(("SENTINEL", "SENTINELS", group.service))

    @contextmanager
    def lookup(self, *, is_disputed: bool) -> Iterator[None]:
        """Enclose one lookup, and close outdated connections. `LookupRequest` has the argument.

        The only seed may be a balancer. So after a failure, a new connection may reach a better
        server.
        """
        self._lookups += 1
        self._discard(lambda kept: is_disputed or now_ns() >= kept.expires_ns)
        try:
            yield
        except LookupFailed:
            self._discard(
                lambda kept: (
                    self._group.seeds == (kept.server,)
                    and (kept.is_silent() or now_ns() - kept.opened_ns >= _MIN_AGE_NS)
                )
            )
            raise

    def close(self) -> None:
        """Close all connections, and keep no more. One that is in use closes after its query."""
        self._is_closed = True
        self._discard(lambda _: True)

    def next_connected(self) -> MasterOptions | None:
        """Return the connected server that was asked least recently, with only that address.

        It takes two that are not silent, or one with outdated knowledge could be asked each time.
        """
        responsive = self._responsive()
        if len(responsive) < 2:
            return None
        kept = min(responsive, key=lambda kept: kept.active_ns)
        return replace(kept.server, places=(kept.place,), host=None)

    def connected_first(self, places: tuple[Place, ...]) -> list[Place]:
        """Order a host's addresses, which DNS may rotate, so that a kept connection is used."""
        connected = {kept.place for kept in self._responsive()}
        return sorted(places, key=lambda place: place not in connected)

    def ask(self, query: Query, *, may_connect: bool) -> Exchange:
        """Return a query's replies, from a kept connection if that works, or else from a new one.

        Args:
            may_connect: if false, return None instead of opening a connection.
        """
        if query.server.tls is not None and self._keeps():
            key = query.place, query.server.tls.server_hostname
            while self._claims.setdefault(key, query) is not query:
                yield {}  # a second connection would add load just when the server is slow
            try:
                replies = yield from self._ask_kept(key, query)
                if replies is None and may_connect and self._keeps():
                    replies = yield from self._ask_new(key, query)
            finally:
                self._release(key)
            if replies is not None:
                return replies
        return (yield from query.ask_once()) if may_connect else None

    def _ask_kept(self, key: _Key, query: Query) -> Exchange:
        """Return the replies on the kept connection, or None if there is no usable one."""
        kept = self.kept.get(key)
        if kept is not None and kept.tls_context is query.tls_context():
            query.connection = kept.connection
            silence_ns = _RECONNECT_SILENCE_NS if query.is_reconnect else _SILENCE_NS
            with suppress(*FAILURES):
                outdated = yield from kept.finish(silence_ns)
                if outdated is None or self._check(kept, outdated):
                    kept.start(kept.connection.request(query.commands, self._checks))
                    replies = yield from kept.finish(silence_ns)
                    if self._check(kept, replies):
                        return replies[: len(query.commands)]
        self._remove(key)
        return None

    def _ask_new(self, key: _Key, query: Query) -> Exchange:
        """Return the replies on a new connection, and keep that if it passes the checks."""
        connection = yield from query.connect()
        kept = self.kept[key] = _Kept(connection, query, self._group)
        is_logged_in = False
        try:
            kept.start(connection.open(query.server, query.login))
            yield from kept.finish()
            is_logged_in = True
            kept.start(connection.request(query.commands, self._checks))
            replies = yield from kept.finish()
        except Exception as error:
            self._remove(key)
            if not (is_logged_in and isinstance(error, ConnectionError)):
                raise
            # Some proxies disconnect at a command that they do not know. One whose server is down
            # does so at any command, and must not end the connections to the other servers.
            replies = yield from query.ask_once()
            self._pause()
            return replies
        if not self._check(kept, replies):
            self._remove(key)
        return replies[: len(query.commands)]

    def _check(self, kept: _Kept, replies: list[Any]) -> bool:
        """Judge the replies to the checks. Returns whether the connection may stay."""
        info, *peers = results = replies[-len(self._checks) :]
        is_refused = any(isinstance(result, hiredis.ReplyError) for result in results)
        if is_refused or not has_room(_fields(info)):
            self._pause()
        kept.is_checked = True
        hears_majority = _node_hears_majority if self._group.sharded else _sentinel_hears_majority
        return self._keeps() and all(map(hears_majority, peers))

    def _responsive(self) -> list[_Kept]:
        return [kept for kept in self.kept.copy().values() if not kept.is_silent()]

    def _keeps(self) -> bool:
        return not self._is_closed and now_ns() >= self._paused_until_ns

    def _pause(self) -> None:
        self._paused_until_ns = now_ns() + _PAUSE_NS

    def _release(self, key: _Key) -> None:
        """End a query's claim, and close the connections that must not stay."""
        # Many clients never make a second lookup, and would leave theirs on a server without room.
        if self._lookups == 1 and key in self.kept and not self.kept[key].is_checked:
            self._remove(key)
        del self._claims[key]
        if not self._keeps():
            self._discard(lambda _: True)

    def _discard(self, is_unwanted: Callable[[_Kept], bool]) -> None:
        """Close the unwanted connections, except those that are in use."""
        claim = object()
        for key, kept in self.kept.copy().items():
            if is_unwanted(kept) and self._claims.setdefault(key, claim) is claim:
                self._remove(key)
                del self._claims[key]

    def _remove(self, key: _Key) -> None:
        if (kept := self.kept.pop(key, None)) is not None:
            kept.connection.socket.close()


def _fields(reply: object) -> dict[bytes, bytes]:
    """Parse a reply to INFO or CLUSTER INFO."""
    lines = reply.splitlines() if isinstance(reply, bytes) else []
    return {name: value for name, _, value in (line.partition(b":") for line in lines)}


def _node_hears_majority(reply: Any) -> bool:
    """Does this reply to CLUSTER INFO show that the node would learn of a failover?

    A node in a minority is in the state `fail`. So are all nodes while a shard is down, but a
    majority agrees on that, whereas a minority can only suspect the others (`pfail`).
    """
    fields = _fields(reply)
    return fields.get(b"cluster_state") == b"ok" or fields.get(b"cluster_slots_pfail") == b"0"


def _sentinel_hears_majority(reply: Any) -> bool:
    """Does this reply to SENTINEL SENTINELS show that the Sentinel would learn of a failover?"""
    try:
        ages_ms = [int(peer[peer.index(b"last-hello-message") + 1]) for peer in reply]
    except (TypeError, ValueError, LookupError, AttributeError):
        return False
    heard = sum(age_ms < _HELLO_MS for age_ms in ages_ms)
    # It counts itself. One that knows no others may have lost its state.
    return heard > 0 and 2 * (heard + 1) > len(ages_ms) + 1
