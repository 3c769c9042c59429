"""A network path to real servers, with or without TLS, that fails at a chosen moment."""

import asyncio
import time
from dataclasses import dataclass, field

from cases import BREAKS, CONNECTING, FAULTS, SILENCES
from support.fakes import _abort
from support.tls_front import TlsFront

# How long a server with a large RSA key computes the signature for one TLS handshake. It serves no
# other client meanwhile.
SIGNING_S = 0.003
# The "interrupt" fault sends the client a signal. Traffic is then held for this long, so that the
# client's call cannot advance before the signal arrives.
SIGNAL_S = 0.03


def is_probe(hello):
    """Return whether a ClientHello is a liveness probe: empty, or with only the cipher 0x0000.

    The client sends a probe to learn whether a silent server still runs. The server rejects it
    without the costly signature of a real handshake.
    """
    rest = hello[43:]  # skip the headers, version and random bytes, up to the session ID
    return not rest or rest[1 + rest[0] :].startswith(b"\0\2\0\0")


@dataclass
class Strike:
    """A fault that has been injected, and the period in which it can delay the client."""

    fault: str
    start: float
    end: float


@dataclass(eq=False)
class Link:
    """One connection of a client."""

    writer: asyncio.StreamWriter
    sealed: object = None  # the proxy's TLS stream after the handshake, or a `PlainEnd` without TLS
    silent: bool = False
    cut: bool = False
    asked: bool = False  # a command for the tested lock was sent, and a fault is due at its reply
    unanswered: list = field(default_factory=list)  # what the client sent since the last reply


class Path:
    """The faults and connections that `Front` proxies share. Runs in the proxies' event loop."""

    def __init__(self, case, key=b"", interrupt=None, pause_writes=None):
        self.case = case
        self.key = key
        self.links = []
        self.strikes = []
        self.opened = []  # when each connection was accepted
        self.signed = []  # when `sign` finished simulating the CPU cost of each TLS handshake
        self.refused = []
        self.armed = []
        self.paused_until = self.refusing_until = self.hanging_until = 0
        self._interrupt, self._pause_writes = interrupt, pause_writes

    async def arm(self, faults, reconnect):
        """Schedule the faults, in order. With `reconnect`, first close the open connections."""
        if reconnect:
            self.cut(orderly=True)
        self.armed = list(faults)
        self.reach("idle")

    def awaits(self, moment):
        return bool(self.armed) and self.armed[0][1] == moment

    def reach(self, moment):
        """Inject the next fault if it is scheduled for this moment."""
        if not self.awaits(moment):
            return
        fault, _ = self.armed.pop(0)
        now = time.monotonic()
        end = now + FAULTS[fault]
        # A client detects a silently dropped handshake early by testing the server with a second
        # TLS connection. It does not do so without TLS, during Sentinel or Cluster discovery, or
        # for a connection that replaces a silent one. In those cases it waits for its whole reply
        # timeout, so count that time as part of the fault.
        is_spare = any(strike.fault in SILENCES for strike in self.strikes)
        discovers = self.case.servers in ("sentinel", "cluster")
        is_plain = self.case.transport == "tcp"
        if fault in SILENCES and moment in CONNECTING and (is_spare or discovers or is_plain):
            end += self.case.reply_limit_s
        self.strikes.append(Strike(fault, now, end))
        if fault in BREAKS:
            self.cut(orderly=fault == "close")
            first_write = "handshake" if self.case.transport == "tls" else "login"
            # This proxy refuses a connection by accepting and then resetting it. A break at the
            # client's first write looks the same, so after a refusal it counts as another one.
            if moment == first_write and self.refused:
                self.refused.append(now)
        if fault in ("refuse", "outage"):
            self.refusing_until = max(self.refusing_until, end)
        elif fault.startswith("pause"):
            self.paused_until = max(self.paused_until, end)
        elif fault.startswith("write_pause"):
            self._pause_writes(FAULTS[fault])
        elif fault in SILENCES:
            self.hanging_until = now + FAULTS[fault]
            for link in self.links:
                link.silent = True
        elif fault == "interrupt":
            self.paused_until = max(self.paused_until, now + SIGNAL_S)
            self._interrupt()

    def sign(self):
        """Block for the CPU time of a TLS handshake.

        If many clients connect during or after a fault, their handshakes take seconds. Move the
        fault's end past this handshake, so that the delay is not blamed on the client.
        """
        time.sleep(SIGNING_S)
        self.signed.append(now := time.monotonic())
        for strike in self.strikes:
            if self.case.crowds(strike.fault):
                strike.end = max(strike.end, now)

    def refuses(self):
        if refusing := (now := time.monotonic()) < self.refusing_until:
            self.refused.append(now)
        return refusing

    async def resolve(self):
        """Return how long a lookup takes, or None if it fails."""
        if not self.awaits("dns"):
            return 0
        self.reach("dns")
        return None if self.refuses() else max(0, self.paused_until - time.monotonic())

    async def passes(self, link):
        """Wait while the path is paused or `link` is silent. Return False if the link was cut."""
        while (left := self.paused_until - time.monotonic()) > 0:
            await asyncio.sleep(left)
        while link.silent and not link.cut:
            await asyncio.sleep(0.1)
        return not link.cut

    def cut(self, orderly):
        for link in [link for link in self.links if not link.cut]:
            link.cut = True
            if orderly and not link.silent:
                # Skip TLS's close_notify if half a record has been sent, as it would be unreadable.
                (link.sealed if link.sealed and not link.asked else link.writer).close()
            else:
                _abort(link.writer)

    def lost(self):
        """Return the writes whose connection broke or fell silent before a reply came."""
        return [data for link in self.links if link.cut or link.silent for data in link.unanswered]


class PlainEnd:
    """A TCP connection with the interface of `TlsFront`'s end of a TLS connection."""

    def __init__(self, reader, writer):
        self.read, self.seal, self.close = reader.read, bytes, writer.close
        self.transport, self.get_extra_info = writer.transport, writer.get_extra_info


class Front(TlsFront):
    """A proxy for one server, which reports each stage (moment) of a connection to its `Path`."""

    def __init__(self, net, master, certs, identity, path, round_trip_ms):
        self._path = path
        self._links = {}  # maps the client-side and the server-side writer to their `Link`
        super().__init__(net, master, certs, certs.server_context(identity))
        self.up.delay_ms = round_trip_ms

    async def _receive(self, reader, writer):
        path, link = self._path, Link(writer)
        path.opened.append(time.monotonic())
        path.links.append(link)
        link.silent = time.monotonic() < path.hanging_until
        path.reach("connect")
        if link.cut or path.refuses():
            _abort(writer)
            return None
        is_plain = path.case.transport == "tcp"
        end = PlainEnd(reader, writer) if is_plain else await self._shake_hands(reader, link)
        if end is None:
            return None
        link.sealed, self._links[end], read = end, link, end.read

        async def read_commands(size):
            link.unanswered.append(data := await read(size))
            return data

        end.read = read_commands
        return end, end

    async def _shake_hands(self, reader, link):
        path, read, greeted = self._path, reader.read, False

        async def read_handshake(size):
            nonlocal greeted
            data = await read(size)
            is_first, greeted = not greeted, True
            signs = is_first and not is_probe(data)
            if signs:
                path.reach("handshake")
            if is_first:
                await asyncio.sleep(self.up.delay_ms / 1000)
            if not await path.passes(link):
                return b""
            if signs:
                path.sign()
            return data

        reader.read = read_handshake
        try:
            ends = await super()._receive(reader, link.writer)
        except asyncio.CancelledError:  # the case is over
            return None
        reader.read = read
        return ends and ends[1]

    async def _carry(self, reader, writer, way):
        link = self._links[writer] = self._links[reader if way is self.up else writer]
        ending = await super()._carry(reader, writer, way)
        await self._path.passes(link)  # pauses and silence also hold back the FIN or RST
        return ending

    async def _put(self, writer, data):
        path, link = self._path, self._links[writer]
        if writer is not link.sealed:
            if b"\r\nAUTH\r\n" in data:
                path.reach("login")
            if path.key in data:
                link.asked = path.awaits("reply")
                path.reach("sent")
            if await path.passes(link):
                writer.write(data)
        elif await path.passes(link) and not link.writer.is_closing():
            record = writer.seal(data)
            if link.asked and path.awaits("reply"):
                link.writer.write(record[: len(record) // 2])
                record = record[len(record) // 2 :]
                path.reach("reply")
            link.asked = False
            if await path.passes(link):
                link.writer.write(record)
                link.unanswered.clear()
            if b"subscribe\r\n" in data:
                path.reach("subscribed")
