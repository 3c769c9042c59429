"""A network path to a TLS server, with latency, stalls and silent packet loss."""

import asyncio

from support.fakes import Proxy
from support.tls_front import TlsFront


class Relay(Proxy):
    """Forwards encrypted bytes to a `TlsFront` for `master`, delaying all but the TCP handshake."""

    def __init__(self, net, certs, master, round_trip_ms):
        super().__init__(net, TlsFront(net, master, certs, certs.server_context()))
        self.up.delay_ms = self.down.delay_ms = round_trip_ms / 2
        self._certs = certs
        self._stall_end = None
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._silenced = set()

    @property
    def url(self):
        return self._certs.url(self.port)

    def stall(self, ms):
        """Hold all bytes, also those of new connections, for `ms` from now."""

        async def start():
            if self._stall_end is not None:
                self._stall_end.cancel()
            self._flowing.clear()
            self._stall_end = self._net.loop.call_later(ms / 1000, self._flowing.set)

        self._net.call(start())

    def silence(self):
        """Drop all bytes of the open connections, like a NAT that has lost their mappings."""
        self._silenced.update(writer for pair in list(self._pairs) for writer in pair)

    async def _put(self, writer, data):
        await self._flowing.wait()
        if writer not in self._silenced:
            writer.write(data)
