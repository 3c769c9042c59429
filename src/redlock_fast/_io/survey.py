"""Sends the same few commands to several servers at once, over short-lived connections.

For discovery, whose replies are arrays that the engine does not parse. One thread serves all the
sockets, so a server that hangs delays no other, and nothing is left running when the caller has
seen enough.
"""

from __future__ import annotations

import os
import selectors
import socket
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, suppress
from threading import RLock
from typing import Any

import hiredis

from redlock_fast._config.masters import MasterOptions
from redlock_fast._io.endpoints import LookupFailed, credentials_of, places_of
from redlock_fast._protocol.wire import error_kind, error_text

Command = tuple[Any, ...]
# Yields the socket and the event that it waits for.
Exchange = Generator[tuple[socket.socket, int], None, Any]

# CLUSTER SLOTS of 16384 separate ranges, with two replicas each, takes about 5 MB.
_MAX_REPLY_BYTES = 16 << 20

# A forked child would inherit OpenSSL's process-wide locks in whatever state they are.
_in_openssl = RLock()


def _new_lock_in_child() -> None:
    global _in_openssl
    _in_openssl = RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: _in_openssl.acquire(),
        after_in_parent=lambda: _in_openssl.release(),
        after_in_child=_new_lock_in_child,
    )


class Survey:
    """Asks servers, and yields each one's replies as they arrive.

    Attributes:
        deadline: on `time.monotonic`; the caller may bring it forward between two results.
        failures: why servers gave no result.
    """

    def __init__(self, timeout_s: float) -> None:
        self.deadline = time.monotonic() + timeout_s
        self.failures: list[LookupFailed] = []

    def run(
        self, servers: Iterable[MasterOptions], commands: Sequence[Command], stagger_s: float = 0
    ) -> Generator[tuple[MasterOptions, list[Any]], None, None]:
        """Yield (server, replies) until the deadline. Closing the generator closes the sockets.

        Args:
            stagger_s: how long a server is waited for before the next one is asked as well.
        """
        unasked = iter(servers)
        next_start = 0.0
        # Looked up only now: gevent may have replaced it since the import.
        new_selector = getattr(selectors, "PollSelector", selectors.SelectSelector)
        with ExitStack() as stack, new_selector() as selector:
            while (now := time.monotonic()) < self.deadline:
                if now >= next_start or not selector.get_map():
                    server = next(unasked, None)
                    if server is None:
                        if not selector.get_map():
                            return
                        next_start = self.deadline
                        continue
                    next_start = now + stagger_s
                    ready = [(server, _exchange(server, commands))]
                    stack.callback(ready[0][1].close)
                else:
                    events = selector.select(min(next_start, self.deadline) - now)
                    ready = [selector.unregister(key.fd).data for key, _ in events]
                for server, exchange in ready:
                    try:
                        selector.register(*next(exchange), (server, exchange))
                    except StopIteration as done:
                        yield server, done.value
                    except LookupFailed as failure:
                        self.fail(failure.cause, failure.outcome)
            self.fail("no reply in time (connect_timeout)")

    def fail(self, cause: str, outcome: str = "unresolved") -> None:
        """Note why a server gave no result."""
        self.failures.append(LookupFailed(cause, outcome))

    def failure(self, summary: str) -> LookupFailed:
        """The error for a survey without a result; "CONFIG" if that holds for each server."""
        causes = "; ".join(dict.fromkeys(failure.cause for failure in self.failures))
        lasting = {failure.outcome for failure in self.failures} == {"CONFIG"}
        text = f"{summary}: {causes}" if causes else summary
        return LookupFailed(text, "CONFIG" if lasting else "unresolved")


def _exchange(server: MasterOptions, commands: Sequence[Command]) -> Exchange:
    """Connect, log in, and return the replies. Raises LookupFailed, also for an error reply."""
    username, password = credentials_of(server)
    try:
        with ExitStack() as stack:
            link = yield from _connect(server, stack)
            if username or password:
                secret = b"" if password is None else password.reveal()
                login = ("AUTH", username, secret) if username else ("AUTH", secret)
                yield from _request(link, [login])
            return (yield from _request(link, commands))
    except OSError as error:
        reason = getattr(error, "reason", None)  # OpenSSL's full text may repeat a host name
        if reason == "CERTIFICATE_VERIFY_FAILED":
            raise LookupFailed("TLS: certificate verify failed", "CONFIG") from None
        raise LookupFailed(f"TLS: {reason}" if reason else error.strerror or "closed") from None
    except (hiredis.ProtocolError, TypeError, MemoryError):
        raise LookupFailed("not a Redis reply") from None


def _connect(server: MasterOptions, stack: ExitStack) -> Exchange:
    error = None
    for family, address in places_of(server, announced=True):
        try:
            link = stack.enter_context(socket.socket(family))
            link.setblocking(False)
            with suppress(BlockingIOError):
                link.connect(address)
        except OSError as failed:
            error = error or failed.errno
            continue
        yield link, selectors.EVENT_WRITE
        error = link.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if not error:
            break
    else:
        raise LookupFailed(os.strerror(error or 0))
    if server.tls is None:
        return link
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with _in_openssl:
        secure = server.tls.context.wrap_socket(
            link, server_hostname=server.tls.server_hostname, do_handshake_on_connect=False
        )
    yield from _call(stack.enter_context(secure), selectors.EVENT_READ, secure.do_handshake)
    return secure


def _request(link: socket.socket, commands: Sequence[Command]) -> Exchange:
    unsent = b"".join(map(hiredis.pack_command, commands))
    while unsent:
        sent = yield from _call(link, selectors.EVENT_WRITE, link.send, unsent)
        unsent = unsent[sent:]
    reader, received = hiredis.Reader(), 0
    replies: list[Any] = []
    while len(replies) < len(commands):
        reply = reader.gets()
        if reply is False:
            data = yield from _call(link, selectors.EVENT_READ, link.recv, 1 << 16)
            received += len(data)
            if not data or received > _MAX_REPLY_BYTES:
                raise LookupFailed("a reply is too long" if data else "closed by the server")
            reader.feed(data)
        elif isinstance(reply, hiredis.ReplyError):
            kind = error_kind(str(reply))
            lasting = kind in ("ERR", "NOAUTH", "WRONGPASS", "NOPERM", "DENIED")
            cause = f"{commands[len(replies)][0]!s} was refused ({error_text(kind, str(reply))})"
            raise LookupFailed(cause, "CONFIG" if lasting else kind)
        else:
            replies.append(reply)
    return replies


def _call(link: socket.socket, event: int, method: Callable[..., Any], *args: Any) -> Exchange:
    """Call a method of a non-blocking socket until it succeeds."""
    # By name, since a Python may lack the ssl module.
    events = {
        "BlockingIOError": event,
        "SSLWantReadError": selectors.EVENT_READ,
        "SSLWantWriteError": selectors.EVENT_WRITE,
    }
    while True:
        try:
            with _in_openssl:
                return method(*args)
        except OSError as error:
            wanted = events.get(type(error).__name__)
            if wanted is None:
                raise
        yield link, wanted
