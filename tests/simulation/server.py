"""The model of a master, with a clock, connections and subscribers."""

from support.world import BY_SHA, BY_TEXT, OK, Master, info, parse

from redlock_fast._locking.label import token_of
from redlock_fast._protocol import scripts
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import SECOND
from simulation.clock import Clock

NO_PERMISSION = b"-NOPERM this user has no permissions to run the '%s' command\r\n"


class Server(Master):
    """One server.

    Attributes:
        channels: the subscribers of each channel, as the keys of a dict.
        stored: keys and tokens that it has ever set.
        lost: tokens of the keys that it has lost.
        snapshot: its keys at some earlier time.
    """

    def __init__(self, world, index, random):
        super().__init__()
        self.world = world
        self.index = index
        self.clock = Clock(random)
        self.links = []
        self.run_id = self.replid = str(next(world.serials))
        self.channels = {}
        self.stored = set()
        self.lost = set()
        self.snapshot = {}
        if world.quarantine:
            # Clients would take a server without these keys for one that has lost its data, and
            # keep it in quarantine. On a real server, `Redlock.enroll` prevents that.
            run = self.run_id.encode()
            self.keys[scripts.RUN_KEY] = (b"%s %s" % (run, world.quarantine[0]), FOREVER)
            self.keys[scripts.HISTORY_KEY] = (b"%s %s" % (run, run), FOREVER)
            self.keys[scripts.COUNT_KEY] = (b"0", FOREVER)

    def now(self):
        return self.clock.read(self.world.now)

    def expiry_ns(self, key, token):
        """Return the true time at which `token` expires from `key`, or 0 if it is not there."""
        value, expires = self.keys.get(key, (None, 0))
        if isinstance(value, dict) and token in value:
            value, expires = token, value[token]
        return self.clock.when(expires) if value == token else 0

    # -- commands

    def read(self, link):
        """Execute the commands that have arrived on `link`, and send their replies."""
        if self.stopped or not link.open:
            return
        commands, link.inbox = parse(link.inbox)
        if replies := b"".join([self.answer(words, link) for words in commands]):
            link.reply(replies)
        self.seen.clear()

    def answer(self, words, link):
        """The reply to one command."""
        if words[0] == b"INFO":
            return info(self.run_id, master_replid=self.replid)
        if words[0] == b"PING":
            return b"+PONG\r\n"
        if words[0] == b"CLIENT":
            return b":%d\r\n" % link.number if words[1] == b"ID" else self._kill(words)
        reply = self(words, self.now())
        self.world.counts["commands"] += 1
        script = BY_SHA.get(words[1]) or BY_TEXT.get(words[1])
        if reply.startswith(b"-"):
            self.world.counts[f"error {reply[1:].split()[0].decode()}"] += 1
        elif script:
            self.world.counts[f"script {script}"] += 1
        if self.world.verbose:
            shown = [word.lstrip(b"0").decode() for word in words[3 if script else 1 :][:8]]
            command = " ".join([script or words[0].decode(), *shown])
            self.world.note(f"    {link.connection.local} > {self.index}: {command} {reply[:20]}")
        return reply

    def _kill(self, words):
        if self.world.kill == "refused":
            return NO_PERMISSION % b"client|kill"
        for link in self.links:
            if link.number == int(words[3]):
                if link.peer == words[5].decode():
                    link.close_by_server()
                    return b":1\r\n"
                self.world.counts["connection that survives CLIENT KILL"] += 1
        return b":0\r\n"

    def run(self, name, words, now):
        if name in ("number", "join", "leave") and self.world.acl == "no queue":
            return NO_PERMISSION % b"time"
        reply = super().run(name, words, now)
        key, token = words[0], token_of(words[1])
        if name in ("set", "guarded set"):
            if (key, token) in self.stored and token not in self.world.repeatable:
                self.world.fail(f"{key.decode()} is set twice")
            if reply == OK:
                self.stored.add((key, token))
                self.world.stored.add(key)
        elif name.endswith(
            ("extend", "adopt", "renew")
        ):  # after an extension, the client may resend the SET to servers that lack the key
            self.world.repeatable.add(token)
        return reply

    def publish(self, channel, payload):
        self.world.counts["second in the queue"] += payload.startswith(SECOND)
        subscribers = self.channels.get(channel, ())
        for subscriber in subscribers:
            subscriber.send(self, channel, payload)
        return bool(subscribers)

    # -- faults

    def resume(self):
        self.stopped = False
        for link in list(self.links):
            self.read(link)

    def roll_back(self, snapshot):
        """Lose all keys but those of a snapshot."""
        for value, _ in self.keys.values():
            self.lost.update(tokens_in(value))
        self.keys = dict(snapshot)

    def disconnect(self):
        for link in list(self.links):
            link.close_by_server()
        channels, self.channels = self.channels, {}
        for channel, subscribers in channels.items():
            for subscriber in subscribers:
                subscriber.update(self, channel)

    def restart(self):
        """Restart instantly. The keys survive, but connections and loaded scripts do not."""
        self.disconnect()
        self.run_id = self.replid = str(next(self.world.serials))
        self.known.clear()


def tokens_in(value):
    """List a value's tokens: a plain lock's one token, its readers, or a queue's entries."""
    return list(value) if isinstance(value, dict) else [value]
