"""Sends the same few commands to several servers at once, over short-lived connections.

Used by discovery, whose replies are arrays. One thread serves all the sockets, so a server, an
address or a host name that hangs delays no other. A socket is read once more before its server
times out, so that a stall of this process is not blamed on the server (rule 6).
"""

from __future__ import annotations

import os
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from selectors import EVENT_READ, EVENT_WRITE
from typing import Any

import hiredis

from redlock_fast._config.masters import MasterOptions, Place, Secret
from redlock_fast._io.endpoints import LookupFailed, credentials_of
from redlock_fast._io.names import start_lookup
from redlock_fast._platform.forks import ForkGuard
from redlock_fast._platform.unpatched import original
from redlock_fast._protocol.tls_stream import describe_failure
from redlock_fast._protocol.wire import error_kind, error_reason, error_text

Command = tuple[Any, ...]
Login = tuple[str | None, Secret | None]
# A generator that yields the event that it awaits on each socket; none while it waits for DNS.
Exchange = Generator[dict[socket.socket, int], None, Any]

# If a server or an address is silent for this long, the next one is queried in parallel.
STAGGER_S = 0.1
# An unanswered TCP connect gets a new spare this often, as the kernel repeats its SYN ever later.
_SPARE_S = 2.0
# A survey lasts at most this many timeouts, however slowly replies trickle in.
_MAX_TIMEOUTS = 10
# How many broken connections one survey retries.
_MAX_BREAKS = 2
# CLUSTER SLOTS of 16384 separate ranges, with two replicas each, takes about 5 MB.
_MAX_REPLY_BYTES = 16 << 20
_CHUNK = 1 << 16
# One server that is down fails no survey, so these reasons yield to those of a server that replied.
_UNREACHED = ("refused", "unopened", "closed", "timeout")
_IN_TIME = "in time (connect_timeout, in milliseconds)"

# Held during OpenSSL calls and forks, so that a child inherits no locked OpenSSL mutex.
_in_openssl = ForkGuard()


@dataclass(eq=False)
class _Visit:
    """The state of the query to one address of a server."""

    server: MasterOptions
    untried: deque[Place]  # the server's remaining addresses, shared by all its visits
    place: Place | None  # None until the server's first address is known
    exchange: Exchange = field(init=False)
    active_s: float = field(default_factory=time.monotonic)  # the time of the last progress
    awaited: dict[socket.socket, int] = field(default_factory=dict)  # as `exchange` has yielded
    spare_s: float = _SPARE_S  # the silence after which its connect gets the next spare
    started: bool = False  # the first step, which may wait for a credential provider, is done
    followed: bool = False  # the query to the server's next address has been started
    hint: str = ""  # advice on the URL's scheme, in case the server turns out not to fit it


class Survey:
    """Queries servers for one lookup, and yields each server's replies as they arrive.

    Args:
        timeout_s: how long a server may be silent.

    Attributes:
        failures: why servers gave no result.
    """

    def __init__(self, timeout_s: float) -> None:
        self.failures: list[LookupFailed] = []
        self._timeout_s = timeout_s
        self._began_s = time.monotonic()
        self._patience_s: float | None = None
        self._wants_next_address = False
        self._breaks = 0
        self._visits: list[_Visit] = []
        self._logins: dict[int, Login] = {}

    def hurry(self, wanted: bool, patience_s: float = STAGGER_S) -> None:
        """If `wanted`, query no further servers and shorten the timeout. Otherwise undo that."""
        elapsed_s = time.monotonic() - self._began_s
        most_s = 0.8 * self._timeout_s  # leaves the caller time to connect
        self._patience_s = min(max(patience_s, elapsed_s), most_s) if wanted else None

    def ask_next_address(self) -> None:
        """Also query the next address of the server that `run` yielded last."""
        self._wants_next_address = True

    def reject(self, cause: str, outcome: str = "unresolved") -> None:
        """Record why the last yielded replies are unusable, and try that server's next address."""
        self.fail(cause, outcome)
        self.ask_next_address()

    def run(
        self, servers: Iterable[MasterOptions], commands: Sequence[Command], at_once: int
    ) -> Generator[tuple[MasterOptions, list[Any]], None, None]:
        """Yield (server, replies) until all have replied or failed. Close it to close the sockets.

        Args:
            at_once: how many servers are asked at a time, not counting slow ones.
        """
        unasked = iter(servers)
        self._commands = commands
        try:
            while time.monotonic() < self._began_s + _MAX_TIMEOUTS * self._timeout_s:
                while self._patience_s is None and self._count_prompt() < at_once:
                    if (server := next(unasked, None)) is None:
                        break
                    self._begin(server, deque())
                if not self._visits:
                    return
                polled_s = time.monotonic()
                ready = self._poll(polled_s)
                for visit in self._visits.copy():
                    if visit not in self._visits:
                        continue
                    silent_s = polled_s - visit.active_s
                    if visit in ready or not visit.awaited:
                        yield from self._advance(visit)
                    elif silent_s >= visit.spare_s:
                        visit.spare_s = silent_s + _SPARE_S
                        yield from self._advance(visit, is_progress=False)
                    if visit in self._visits:
                        self._check_silence(visit, polled_s - visit.active_s)
            self.fail(f"no reply {_IN_TIME}", reason="timeout")
        finally:
            for visit in self._visits.copy():
                self._end(visit)

    def _count_prompt(self) -> int:
        now = time.monotonic()
        return sum(now - visit.active_s < STAGGER_S for visit in self._visits)

    def _begin(self, server: MasterOptions, untried: deque[Place]) -> None:
        visit = _Visit(server, untried, untried.popleft() if untried else None)
        visit.exchange = _exchange(visit, self._login, self._commands)
        self._visits.append(visit)

    def _login(self, server: MasterOptions) -> Login:
        """A server's credentials. A provider, which may be slow, is asked once for all servers."""
        if server.credential_provider is None:
            return credentials_of(server)
        key = id(server.credential_provider)
        if key not in self._logins:
            self._logins[key] = credentials_of(server)
        return self._logins[key]

    def _poll(self, now: float) -> list[_Visit]:
        """Wait for socket events or the next timer. Returns the visits whose sockets are ready."""
        wait_s = self._timeout_s
        for visit in self._visits:
            silent_s = now - visit.active_s
            wait_s = min(wait_s, (self._patience_s or self._timeout_s) - silent_s)
            if not visit.awaited:  # DNS runs in another thread, so poll for its result
                wait_s = min(wait_s, silent_s / 4, 0.02)
            elif silent_s < STAGGER_S or (visit.untried and not visit.followed):
                wait_s = min(wait_s, STAGGER_S - silent_s)
            else:
                wait_s = min(wait_s, visit.spare_s - silent_s)
        events = dict(each for visit in self._visits for each in visit.awaited.items())
        ready = _wait(events, max(wait_s, 0))
        return [visit for visit in self._visits if visit.awaited.keys() & ready]

    def _advance(
        self, visit: _Visit, *, is_progress: bool = True
    ) -> Generator[tuple[MasterOptions, list[Any]], None, None]:
        """Resume a visit's generator. If it finishes, yield the server and its replies."""
        try:
            visit.awaited = next(visit.exchange)
        except LookupFailed as failure:
            self.fail(failure.cause, failure.outcome, failure.reason)
            self._end(visit)
            if failure.reason == "closed" and not visit.untried and self._breaks < _MAX_BREAKS:
                self._breaks += 1
                self._begin(visit.server, deque())
            self._follow(visit)
        except StopIteration as done:
            self._end(visit)
            self._wants_next_address = False
            yield visit.server, done.value
            if self._wants_next_address:
                self._follow(visit)
            else:
                for other in [each for each in self._visits if each.server is visit.server]:
                    self._end(other)
        else:
            if (visit.awaited and is_progress) or not visit.started:
                visit.active_s, visit.started = time.monotonic(), True

    def _check_silence(self, visit: _Visit, silent_s: float) -> None:
        if silent_s >= STAGGER_S and visit.awaited:
            self._follow(visit)
        if silent_s >= (self._patience_s or self._timeout_s):
            if visit.awaited:
                # A plain port ignores a TLS handshake, but a TLS port closes at a plain command.
                hint = visit.hint if visit.server.tls else ""
                self.fail(f"no reply {_IN_TIME}{hint}", reason="timeout")
            else:
                self.fail(f"the host name is not resolved {_IN_TIME}")
            self._end(visit)

    def _follow(self, visit: _Visit) -> None:
        """Start to query the server's next address, at most once for each visit."""
        if visit.untried and not visit.followed:
            visit.followed = True
            self._begin(visit.server, visit.untried)

    def _end(self, visit: _Visit) -> None:
        self._visits.remove(visit)
        visit.exchange.close()

    def fail(self, cause: str, outcome: str = "unresolved", reason: str = "") -> None:
        """Note why a server gave no result."""
        self.failures.append(LookupFailed(cause, outcome, reason))

    def failure(self, summary: str, reason: str = "") -> LookupFailed:
        """Return the error of a failed survey. Its outcome is "CONFIG" only if all failures are.

        Args:
            reason: by default that of one of the failures, preferably a lasting one.
        """
        if self.failures and not reason:
            reason = min(
                self.failures, key=lambda one: (one.outcome != "CONFIG", one.reason in _UNREACHED)
            ).reason
        causes = "; ".join(dict.fromkeys(failure.cause for failure in self.failures))
        lasting = {failure.outcome for failure in self.failures} == {"CONFIG"}
        text = f"{summary}: {causes}" if causes else summary
        return LookupFailed(text, "CONFIG" if lasting else "unresolved", reason)


def _wait(events: dict[socket.socket, int], seconds: float) -> list[socket.socket]:
    """Return the sockets that become ready. Avoids `selectors`, which gevent patches."""
    if not events:
        original(time, "sleep")(seconds)
        return []
    if os.name == "nt":  # Windows has no `poll`, and reports a failed connect in `exceptfds`
        reads = [link for link, event in events.items() if event == EVENT_READ]
        writes = [link for link, event in events.items() if event == EVENT_WRITE]
        ready = original(select, "select")(reads, writes, writes, seconds)
        return [link for links in ready for link in links]
    poll = original(select, "poll")()
    for link, event in events.items():
        poll.register(link, select.POLLIN if event == EVENT_READ else select.POLLOUT)
    descriptors = dict(poll.poll(seconds * 1000))
    return [link for link in events if link.fileno() in descriptors]


def _connect(place: Place) -> Exchange:
    """Return the first socket that gets an answer. Each resumption before that opens a spare."""
    sockets: list[socket.socket] = []
    try:
        while True:
            sockets.append(raw := original(socket, "socket")(place[0]))
            raw.setblocking(False)
            with suppress(BlockingIOError):
                raw.connect(place[1])
            yield (events := dict.fromkeys(sockets, EVENT_WRITE))
            if ready := _wait(events, 0):
                return sockets.pop(sockets.index(ready[0]))
            if len(sockets) > 1:
                sockets.pop().close()
    finally:
        for raw in sockets:
            raw.close()


def _exchange(
    visit: _Visit, login_of: Callable[[MasterOptions], Login], commands: Sequence[Command]
) -> Exchange:
    """Connect, log in, and return the replies.

    A visit without an address takes the server's first one, and adds the others to `untried`.

    Raises:
        LookupFailed: also for an error reply.
    """
    server = visit.server
    username, password = login_of(server)
    if visit.place is None:
        lookup = start_lookup(server)
        while not (places := lookup.poll()):
            yield {}
        visit.untried.extend(places)
        visit.place = visit.untried.popleft()
    try:
        with (yield from _connect(visit.place)) as raw:
            link = _Link(raw)
            fault = "has no TLS, use redis" if server.tls else "needs TLS, use rediss"
            visit.hint = f"; if the port {fault}+{commands[0][0].lower()}://"
            yield from link.open(server)
            if server.tls:
                visit.hint = ""
            if username or password:
                secret = b"" if password is None else password.reveal()
                login = ("AUTH", username, secret) if username else ("AUTH", secret)
                try:
                    yield from _request(link, [login])
                except LookupFailed as error:
                    if not (server.optional_password and error.reason == "needless password"):
                        raise
            return (yield from _request(link, commands))
    except (ConnectionResetError, ConnectionAbortedError, BrokenPipeError) as error:
        cause = error.strerror or "closed by the server"
        full = "; it may have reached maxclients" if server.tls and visit.hint else ""
        raise LookupFailed(cause + full + visit.hint, reason="closed") from None
    except OSError as error:
        if not type(error).__name__.startswith("SSL"):  # a Python may lack the ssl module
            reason = "refused" if isinstance(error, ConnectionRefusedError) else "unopened"
            raise LookupFailed(error.strerror or "closed", reason=reason) from None
        outcome, cause, reason = describe_failure(error)
        # Cut the host name from the message, because a server may have announced it (rule 13).
        raise LookupFailed(cause.partition(", certificate is not")[0], outcome, reason) from None
    except (hiredis.ProtocolError, TypeError, MemoryError):
        raise LookupFailed(f"not a Redis reply{visit.hint}", reason="PROTO") from None


class _Link:
    """A non-blocking socket. TLS uses memory BIOs, because gevent patches `wrap_socket`."""

    def __init__(self, raw: socket.socket) -> None:
        self._raw = raw
        self._tls: Any = None

    def open(self, server: MasterOptions) -> Exchange:
        if error := self._raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, os.strerror(error))
        if server.tls is not None:
            self._raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            ssl = self._ssl = server.tls.module
            self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            with _in_openssl.lock():
                self._tls = server.tls.context.wrap_bio(
                    self._incoming, self._outgoing, server_hostname=server.tls.server_hostname
                )
            yield from self._call_tls(self._tls.do_handshake)

    def send(self, data: bytes) -> Exchange:
        return self._send(data) if self._tls is None else self._call_tls(self._tls.write, data)

    def receive(self) -> Exchange:
        return self._receive() if self._tls is None else self._call_tls(self._tls.read, _CHUNK)

    def _call_tls(self, method: Callable[..., Any], *args: Any) -> Exchange:
        while True:
            result = wants_input = None
            with _in_openssl.lock():
                try:
                    result = method(*args)
                except self._ssl.SSLWantReadError:
                    wants_input = True
            yield from self._send(self._outgoing.read())
            if not wants_input:
                return result
            self._incoming.write((yield from self._receive()))

    def _send(self, data: bytes) -> Exchange:
        while data:
            try:
                data = data[self._raw.send(data) :]
            except BlockingIOError:
                yield {self._raw: EVENT_WRITE}

    def _receive(self) -> Exchange:
        while True:
            yield {self._raw: EVENT_READ}
            with suppress(BlockingIOError):
                if data := self._raw.recv(_CHUNK):
                    return data
                raise ConnectionResetError


def _request(link: _Link, commands: Sequence[Command]) -> Exchange:
    yield from link.send(b"".join(map(hiredis.pack_command, commands)))
    reader, received = hiredis.Reader(), 0
    replies: list[Any] = []
    while len(replies) < len(commands):
        reply = reader.gets()
        if reply is False:
            data = yield from link.receive()
            received += len(data)
            if not data:
                raise ConnectionResetError
            if received > _MAX_REPLY_BYTES:
                raise LookupFailed("a reply is too long", reason="PROTO")
            reader.feed(data)
        elif isinstance(reply, hiredis.ReplyError):
            kind = error_kind(str(reply))
            lasting = kind in ("ERR", "NOAUTH", "WRONGPASS", "NOPERM", "DENIED")
            command, text = commands[len(replies)][0], error_text(kind, str(reply))
            # A full server sends its error unasked, whatever the first command is.
            cause = text if kind == "MAXCLIENTS" else f"{command} was refused ({text})"
            reason = error_reason(kind, text, command)
            raise LookupFailed(cause, "CONFIG" if lasting else kind, reason)
        else:
            replies.append(reply)
    return replies
