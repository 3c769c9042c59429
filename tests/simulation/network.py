"""Connections between clients and servers. Bytes are late or lost, but keep their order."""

from support.world import CONNECTING


class Link:
    """One simulated connection. It starts connecting as soon as it is created.

    Attributes:
        connection: the engine's side of it.
        number, peer: its id and the client's address, as the server knows them.
        open: the server has not closed it.
        ended: EOF has reached the client.
        lossy: nothing arrives any more, and neither side is told.
        slow_ns: added to the latency.
        inbox, arrived: unread bytes at the server, and at the client.
    """

    def __init__(self, client, server, connection):
        self.world = world = client.world
        self.client = client
        self.server = server
        self.connection = connection
        self.number = next(world.serials)
        connection.local = f"{client.name}:{self.number}"
        self.peer = f"proxy:{self.number}" if world.kill == "proxy" else connection.local
        self.open = True
        self.ended = self.lossy = False
        self.slow_ns = 0
        self.inbox = self.arrived = b""
        self._sent_ns = self._replied_ns = 0  # the latest arrival time in each direction
        world.later(world.latency_of(self), self._accept)

    def _accept(self):
        if self.server.up:
            self.server.links.append(self)
        self.world.later(self.world.latency_of(self), self._connected, self.server.up)

    def _connected(self, accepted):
        client = self.client
        if self.connection.state != CONNECTING:
            return
        if accepted:
            self.connection.connected(client.now())
        elif not client.stopped:
            client.engine.broke(self.connection, "refused", "connection refused", client.now())
        client.turn()

    def _arrival_ns(self, last_ns):
        self.client.delays[self.slow_ns] = self.world.now + self.slow_ns
        return max(last_ns, self.world.now + self.world.latency_of(self) + self.slow_ns)

    def send(self, data):
        """Carry bytes to the server."""
        self.world.sends(self, data)
        self._sent_ns = self._arrival_ns(self._sent_ns)
        self.world.at(self._sent_ns, self._at_server, data)

    def _at_server(self, data):
        if self.open and not self.lossy:
            self.inbox += data
            self.server.read(self)

    def reply(self, data):
        """Carry bytes to the client."""
        self._replied_ns = self._arrival_ns(self._replied_ns)
        self.world.at(self._replied_ns, self._at_client, data)

    def _at_client(self, data):
        if not self.lossy:
            self.arrived += data
            self.client.wake()

    def close_by_client(self):
        """Close the client's side. The reset may be lost, so the server may still run commands."""
        world = self.world
        if not self.lossy and world.random.random() < 0.8:
            world.at(max(self._sent_ns, world.now + world.latency_of(self)), self._drop)

    def close_by_server(self):
        """Close the server's side, discarding the commands that it has not read."""
        self._drop()
        if not self.lossy:
            self.world.later(self.world.latency_of(self), self.end_for_client)

    def end_for_client(self):
        self.ended = True
        self.client.turn()

    def _drop(self):
        if self in self.server.links:
            self.open = False
            self.inbox = b""
            self.server.links.remove(self)
