"""A simulated pub/sub subscriber, which implements `plan.Subscriptions`."""

from support.world import MS

RECONNECT_NS = 100 * MS


class Subscriber:
    """Delivers Pub/Sub messages to one client.

    The fraction `World.message_loss` of them is lost, and up to the same fraction is delayed.

    Attributes:
        confirmed: for each channel, the bit mask of masters that have confirmed the subscription.
        unread: messages that have arrived, but are not yet delivered to their listeners.
    """

    def __init__(self, client):
        self.client = client
        self.world = client.world
        self.listeners = {}
        self.confirmed = {}
        self.unread = []
        self.refused = False

    def listen(self, channel, key, listener):
        self.listeners[channel] = listener
        if channel not in self.confirmed:
            self.confirmed[channel] = 0
            for server in self.world.servers_of(key):
                self.update(server, channel)
        return self.confirmed[channel]

    def ignore(self, channel, keep_subscribed):
        if self.listeners.pop(channel, None) and not keep_subscribed:
            del self.confirmed[channel]
            for server in self.world.servers:
                self.update(server, channel)

    def pipelined(self, action):
        action()

    def is_refused(self):
        return self.refused

    def update(self, server, channel):
        """Subscribe to or unsubscribe from the channel on a server, to match `confirmed`."""
        self.world.later(self.world.latency(), self._at_server, server, channel)

    def _at_server(self, server, channel):
        if channel not in self.confirmed:
            server.channels.get(channel, {}).pop(self, None)
        elif not server.up or server.stopped:
            self.world.later(RECONNECT_NS, self._at_server, server, channel)
        elif self.world.acl == "no channels":
            self.refused = True
        else:
            server.channels.setdefault(channel, {})[self] = None
            self.send(server, channel, None)

    def send(self, server, channel, message):
        """Carry a message to the client. None confirms the subscription."""
        world = self.world
        luck = world.random.random()
        if luck < world.message_loss:
            world.counts["lost message"] += 1
        else:
            delay_ns = world.latency() * (30 if luck < 2 * world.message_loss else 1)
            world.later(delay_ns, self._at_client, server.index, channel, message)

    def _at_client(self, *message):
        self.unread.append(message)
        self.client.turn()

    def deliver(self, now):
        unread, self.unread = self.unread, []
        for master, channel, message in unread:
            if message is None and channel in self.confirmed:
                self.confirmed[channel] |= 1 << master
            if channel in self.listeners:
                self.listeners[channel](master, message, now)
