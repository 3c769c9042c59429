"""Several clients and masters in virtual time, with faults: what must hold whatever happens.

A run is a list of `Action`s, drawn from a seed. The clients are the engine, the plans, the renewal
and the standby that run in production; only sockets, clocks and the event loop are made here. Each
client and each master has a clock of its own, as wrong as the drift factor allows. After every
event `World.check` looks at all of them. A run that fails can be made shorter, and told (`shrunk`).

Time that all share is `World.now`, in ns; what a client or a master sees of it is `Clock.read`.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from support.world import BY_SHA, BY_TEXT, MS, Master, interrupt, make_fleet, parse, release

from redlock_fast._api.lock import BaseLock
from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor import Reactor
from redlock_fast._locking import plan
from redlock_fast._locking.fencing import Fences
from redlock_fast._locking.hold import HELD, Settings
from redlock_fast._locking.schedule import Renewals
from redlock_fast._locking.wait_queue import Line, Lines, Place, hand_on
from redlock_fast._platform.forks import generation
from redlock_fast._protocol import scripts
from redlock_fast._protocol.round import Round
from redlock_fast.errors import NoQuorum

DOWN, CONNECTING, GREETING, READY = range(4)
NEVER = 1 << 62

MASTER_TIMEOUT_MS = 50
CONNECT_TIMEOUT_MS = 200
DRIFT_FACTOR = 0.01
PPM = 4500  # what one clock may be wrong by: two of them and a bit make the drift factor
KEYS = [b"a", b"b"]
TTLS_MS = [300, 1000, 5000, 60_000]
FORGETFUL = 0.25  # in such a part of the worlds servers may lose their keys,
MAX_TTL_MS = 1000  # ... and no ttl is longer


class Broken(AssertionError):
    """Something that must always hold did not."""


class Action(NamedTuple):
    """What happens, after a pause; `seed` decides all that is random in it."""

    pause_ns: int
    what: str
    seed: int


class Clock:
    """A clock that is wrong by a constant, and by a rate."""

    def __init__(self, random: Random) -> None:
        self.offset = random.randrange(10**6) * MS
        self.ppm = random.randint(-PPM, PPM)

    def read(self, now: int) -> int:
        """What it shows."""
        return self.offset + now + now * self.ppm // 10**6

    def when(self, shown: int) -> int:
        """When it shows this."""
        return -((self.offset - shown) * 10**6 // (10**6 + self.ppm))


class Link:
    """One connection of a client's to a server, with what is on its way."""

    def __init__(self, client: Client, server: Server, connection: Any, number: int) -> None:
        self.client = client
        self.server = server
        self.connection = connection
        self.number = number
        self.open = True  # for the server
        self.lossy = False  # nothing arrives any more, and neither side is told
        self.slow_ns = 0  # all takes so much longer
        self.inbox = b""  # at the server, unread
        self.arrived = b""  # at the client, unread
        self.ended = False  # and the client may hear of it
        self.last = [0, 0]  # when the last bytes arrive, up and down: they keep their order


class Server(Master):
    """A master with a clock and connections."""

    def __init__(self, world: World, index: int, random: Random) -> None:
        super().__init__()
        self.world = world
        self.index = index
        self.clock = Clock(random)
        self.links: list[Link] = []
        self.run_id = f"{index}.0"
        self.lives = 0
        self.ears: dict[bytes, set[Client]] = {}  # who hears of releases, by key
        self.tokens: set[bytes] = set()  # that it was sent
        self.lost: set[bytes] = set()  # tokens of keys that it forgot
        self.snapshot: dict[bytes, tuple[bytes, int]] = {}
        if world.forgets:  # it is no new one
            known = b"%s %d" % (self.run_id.encode(), MAX_TTL_MS)
            self.keys[scripts.RUN_KEY] = (known, NEVER)
            self.keys[scripts.COUNT_KEY] = (b"0", NEVER)

    def read(self, link: Link) -> None:
        """Execute what has arrived."""
        if self.stopped or not link.open:
            return
        found, link.inbox = parse(link.inbox)
        said = b"".join([self.answer(words, link) for words in found])
        if said:
            self.world.carry(link, said, False)

    def answer(self, words: list[bytes], link: Link) -> bytes:
        """One command."""
        if words[0] == b"CLIENT" and words[1] == b"ID":
            return b":%d\r\n" % link.number
        if words[0] == b"CLIENT" and words[1] == b"KILL":
            if not self.world.kills:
                return b"-NOPERM this user has no permissions to run the 'client|kill' command\r\n"
            number, local = int(words[3]), words[5].decode()
            links = [each for each in self.links if each.open and each.number == number]
            killed = [each for each in links if each.connection.local == local]
            for each in killed:
                self.close(each)
            return b":%d\r\n" % len(killed)
        if words[0] == b"INFO":
            text = f"run_id:{self.run_id}\r\n".encode()
            return b"$%d\r\n%s\r\n" % (len(text), text)
        said = self(words, self.clock.read(self.world.now))
        name = BY_SHA.get(words[1]) or BY_TEXT.get(words[1], "")
        if words[0] == b"SET" or name in ("guarded set", "counted set"):
            key, token = words[1:3] if words[0] == b"SET" else words[3:5]
            if token in self.tokens and token not in self.world.extended:
                self.world.fail(f"{key.decode()} is set twice")
            if not said.startswith((b"-", b"$", b":0", b":-")):
                self.tokens.add(token)
        elif name.endswith("extend"):  # masters without the key may get it again
            self.world.extended.add(words[4])
        elif name == "release" and said == b":1\r\n" and self.ears.get(words[3]):
            said = b":2\r\n"
            for client in self.ears[words[3]]:
                self.world.tell_of_release(self, client, words[3])
        self.seen.clear()
        return said

    def close(self, link: Link) -> None:
        """End a connection: what was not read is not executed, and the client hears of it."""
        link.open = False
        link.inbox = b""
        self.links.remove(link)
        if not link.lossy:
            self.world.later(self.world.delay(), lambda: link.client.hear_end(link))

    def forget(self, snapshot: dict[bytes, tuple[bytes, int]]) -> None:
        """Lose all keys but those of a snapshot."""
        self.lost |= {value for value, _ in self.keys.values()}
        self.keys = dict(snapshot)

    def restart(self) -> None:
        """Go down and come back."""
        for link in list(self.links):
            self.close(link)
        self.lives += 1
        self.run_id = f"{self.index}.{self.lives}"
        self.known.clear()
        self.ears.clear()


class Caller:
    """One call of a client's: a plan, and what it waits for."""

    def __init__(self, steps: Any, done: Callable[[Any], None], endless: bool) -> None:
        self.endless = endless  # it waits until it has the lock
        self.steps = steps
        self.done = done
        self.round: Round | None = None
        self.place: Place | None = None
        self.wake_ns = 0


class Subscriber:
    """What one client hears of releases: messages may come late, or never."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.quiet_ns = 0

    def listen(self, line: Line) -> None:
        """Subscribe on all servers; each says that it will tell."""
        self.client.listening[line.key] = line
        for server in self.client.world.servers:
            self.subscribe(server, line.key)

    def subscribe(self, server: Server, key: bytes) -> None:
        world = self.client.world

        def arrive() -> None:
            if server.up and key in self.client.listening:
                server.ears.setdefault(key, set()).add(self.client)
                world.tell_of_release(server, self.client, key)

        world.later(world.delay(), arrive)

    def ignore(self, line: Line) -> None:
        """Unsubscribe."""
        del self.client.listening[line.key]
        for server in self.client.world.servers:
            server.ears.get(line.key, set()).discard(self.client)


class Client:
    """A process with one client of the library, driven by hand."""

    def __init__(self, world: World, name: str, random: Random) -> None:
        self.world = world
        self.name = name
        self.clock = Clock(random)
        self.random = Random(random.random())
        self.fleet = make_fleet(
            len(world.servers),
            patience_ms=MASTER_TIMEOUT_MS,
            connect_ms=CONNECT_TIMEOUT_MS,
            jitter=self.random.random,
            quarantine=world.quarantine if world.guarded else None,
        )
        self.settings = Settings(2, 20 * MS, DRIFT_FACTOR, world.draw, self.random.random, BaseLock)
        self._lines = Lines(self.fleet.n, self.settings, lambda: Subscriber(self))
        self.listening: dict[bytes, Line] = {}
        self.heard: list[tuple[bytes, int]] = []  # keys and masters, not dealt with yet
        self.renewals = Renewals()
        skew_us = self.random.randrange(MAX_TTL_MS * 1000)
        # Where fences do not need a clock, it is one that stands still.
        by_clock = world.quarantine[2] != b""
        self.fences = Fences(lambda: world.now // 1000 + skew_us if by_clock else 1)
        self.reactor = Reactor(self.fleet)
        self.native_renewer = NativeRenewer(self.reactor)
        self.native_renewer.running = True
        self.links: dict[Any, Link] = {}
        self.callers: list[Caller] = []
        self.held: list[Any] = []
        self.wanted: list[Any] = []  # those that others want, too
        self.extending: set[int] = set()  # ids of locks
        self.renewing = False
        self.stopped = False  # the process does nothing,
        self.away = False  # ... or Python does not
        self.wakes = 0  # serial numbers of what is to wake it
        self.looks = 0

    def now(self) -> int:
        """The time, as this client sees it."""
        return self.clock.read(self.world.now)

    # -- the reactor's part

    def hear_end(self, link: Link) -> None:
        link.ended = True
        self.turn()

    def turn(self) -> None:
        """Do all that there is to do, as a turn of the reactor and the calls after it."""
        if self.stopped or self.away:
            return
        now = self.now()
        for connection, link in list(self.links.items()):
            if connection.state != DOWN and link.arrived:
                data, link.arrived = link.arrived, b""
                self.fleet.feed(connection, data, len(data), now)
        self.fleet.book()
        for connection, link in list(self.links.items()):
            if connection.state != DOWN and link.ended:
                self.fleet.broke(connection, "closed", "connection closed by the server", now)
        self.fleet.tick(now)
        self.connect(now)
        heard, self.heard = self.heard, []
        for key, master in heard:
            if key in self.listening:
                self.listening[key].hear(master, now)
        while self.go_on(now):
            pass
        if not self.renewing and self.renewals.next_ns() <= now:
            self.renewing = True
            self.enter(self.renew(), lambda _: None)
        self.flush()
        times = [self.fleet.next_ns(), self.renewals.next_ns() if not self.renewing else NEVER]
        times += [caller.wake_ns for caller in self.callers if caller.round is None]
        self.wakes += 1
        serial = self.wakes
        if min(times) < NEVER:
            at = max(self.clock.when(min(times)), self.world.now + 1000)
            self.world.at(at, lambda: self.turn() if serial == self.wakes else None)

    def connect(self, now: int) -> None:
        """Close what has ended, and open what is due."""
        for connection, link in list(self.links.items()):
            if connection.state == DOWN:
                del self.links[connection]
                self.world.reset(link)
        for master, spare in itertools.product(self.fleet.masters, (False, True)):
            while master.due_ns(spare) <= now:
                connection = master.spare if spare else master.connection
                if connection is None:
                    connection = master.connect(spare, now)
                master.next_address(connection, now)
                self.world.dial(self, connection)

    def flush(self) -> None:
        """Send what was queued."""
        now = self.now()
        self.fleet.do_deferred()
        self.fleet.sent(now)
        self.send()
        self.look_at(self.native_renewer.look(0))

    def send(self) -> None:
        for connection, link in list(self.links.items()):
            if connection.state != DOWN and (data := connection.take()):
                self.world.carry(link, data, True)

    # -- the standby's part

    def look_at(self, shown: int) -> None:
        """Have the standby look then."""
        self.looks += 1
        serial = self.looks
        if shown:
            at = max(self.clock.when(shown), self.world.now + 5 * MS)
            self.world.at(at, lambda: self.stand_by() if serial == self.looks else None)

    def stand_by(self) -> None:
        """What the native thread does, also while Python is away."""
        if not self.stopped:
            due = self.native_renewer.look(self.now())
            self.send()
            self.look_at(due)

    # -- calls

    def enter(self, steps: Any, done: Callable[[Any], None], endless: bool = False) -> None:
        """Begin a call."""
        caller = Caller(steps, done, endless)
        self.callers.append(caller)
        self.resume(caller, True)

    def resume(self, caller: Caller, first: bool = False) -> None:
        caller.round = None
        if caller.place is not None:
            caller.place.rung = False
            caller.place = None
        try:
            step = next(caller.steps) if first else caller.steps.send(self.now())
            while step is None:
                step = caller.steps.send(self.now())
        except StopIteration as stop:
            self.callers.remove(caller)
            caller.done(stop.value)
        except NoQuorum:
            self.callers.remove(caller)
        else:
            if isinstance(step, Round):
                caller.round = step
                self.fleet.start(step, self.now())
                caller.wake_ns = NEVER
            elif isinstance(step, Place):
                caller.place = step
                caller.wake_ns = step.until_ns
            else:
                caller.wake_ns = self.now() + step

    def go_on(self, now: int) -> bool:
        """Calls whose round has ended, or whose pause is over, go on. Were there any?"""
        busy = False
        for caller in list(self.callers):
            if caller not in self.callers:
                continue
            if caller.round is None:
                over = now >= caller.wake_ns or (caller.place is not None and caller.place.rung)
            else:
                over = caller.round.ended
                if sum(caller.round.votes()) > self.fleet.n:
                    self.world.fail("a master votes twice")
                if over:
                    self.fleet.finish(caller.round)
            if over:
                busy = True
                self.resume(caller)
        return busy

    def cancel(self, caller: Caller) -> None:
        """As a signal handler that raises, or a cancelled task."""
        self.callers.remove(caller)
        if caller.round is not None:
            interrupt(self.fleet, caller.round)
        caller.steps.close()

    # -- what a program does with its locks

    def grant(self, holds: list[Any], renew: bool) -> None:
        now = self.now()
        for hold in holds:
            if hold is None:
                continue
            self.held.append(hold)
            hold.claim(hold.key, self)
            self.world.grants += 1
            if hold.origin in self.world.origins and hold.origin.k == 1:
                self.world.handed += 1
                if hold.deadline_ns - now < 0.8 * self.settings.lasting_ns(hold.ttl_ms):
                    self.world.fail(f"{hold.key.decode()} is handed on near its end")
            self.world.origins.add(hold.origin)
            if hold.key in KEYS:
                self.wanted.append(hold)
                self.world.tell(f"{self.name} has {hold.key.decode()} for {hold.ttl_ms} ms")
            if renew and now < hold.deadline_ns:
                self.renewals.add(hold, self, None, plan.FOREVER, now)
                hold.cover_by(self.native_renewer, self.settings, now)

    def look_at_fences(self, least: dict[bytes, int], holds: list[Any]) -> list[Any]:
        """`least`: the largest fence of each key that was known when the call began."""
        for hold in holds:
            if hold is None:
                continue
            name = hold.key.decode()
            if (hold.key, hold.number) in self.world.fences:
                self.world.fail(f"{name} has a fence twice")
            if hold.number <= least.get(hold.key, 0):
                self.world.fail(f"{name} has a fence below that of a holder before")
            self.world.fences.add((hold.key, hold.number))
            self.world.highest[hold.key] = max(self.world.highest.get(hold.key, 0), hold.number)
            self.world.fenced += 1
        return holds

    def extend(self, holds: list[Any], ttls: list[int], until: int = plan.FOREVER) -> Any:
        """One extension after the other, as the drivers see to it."""
        while any(id(hold) in self.extending for hold in holds):
            yield MS
        mine = {id(hold) for hold in holds}
        self.extending |= mine
        answers = None
        try:
            answers, _ = yield from plan.extend(self.fleet, self.settings, holds, ttls, until)
        finally:
            self.extending -= mine
            self.renewals.again(holds, answers, self.now())

    def renew(self) -> Any:
        """Extend what is due."""
        try:
            for holds, ttls in self.renewals.due(self.now(), generation()):
                holds, ttls = self.renewals.still(holds, ttls)
                until = self.renewals.until_ns(self.now())
                if holds:
                    yield from self.extend(holds, ttls, until)
        finally:
            self.renewing = False
            self.renewals.over(self.now())

    def look(self, hold: Any) -> None:
        """The program asks whether a lock is held. If it is not, it never is again."""
        if hold.is_over(self.now()):
            self.world.over.add(hold)

    def drop(self, hold: Any) -> None:
        """Release a lock."""
        self.held.remove(hold)
        if hold in self.wanted:
            self.wanted.remove(hold)
        if hold.state == HELD:
            self.look(hold)
        if hold.state == HELD and not (
            self._lines.waiting and hand_on(self.fleet, self._lines, hold, self.now())
        ):
            self.enter(self.release(hold), lambda _: None)

    def release(self, hold: Any) -> Any:
        """Release a lock on the masters."""
        yield from release(self.fleet, self.settings, hold, self.now())
        self._lines.released(hold.key, hold.ending, self.now(), False)


class World:
    """Clients, servers, and the network between them."""

    def __init__(self, seed: int, guarded: bool = True) -> None:
        random = Random(seed)
        other = Random(-1 - seed)
        self.forgets = other.random() < FORGETFUL  # servers may lose their keys
        self.guarded = self.forgets and guarded
        count_from = other.choice([b"", b"0"])
        self.quarantine = b"%d" % MAX_TTL_MS, b"%d" % (MAX_TTL_MS * 1.1), count_from
        self.ttls_ms = [ttl for ttl in TTLS_MS if not self.forgets or ttl <= MAX_TTL_MS]
        self.random = Random(random.random())
        self.now = 0
        self.events: list[tuple[int, int, Callable[[], None]]] = []
        self.order = itertools.count()
        self.tokens = itertools.count(1)
        self.numbers = itertools.count(1)
        self.kills = random.random() < 0.7  # clients may end connections that they have left
        self.slowest_ns = random.choice([MS // 10, MS, 10 * MS])
        self.story: list[str] | None = None
        self.steps = 0
        self.faults = 0
        self.grants = 0
        self.handed = 0  # grants without a word to the masters
        self.origins: set[Any] = set()  # rounds that have granted a lock
        self.extended: set[bytes] = set()  # tokens
        self.over: set[Any] = set()  # locks that were found lost
        self.inside: set[Any] = set()  # locks that their clients believe in,
        self.doubtful: set[Any] = set()  # ... until their deadline, and perhaps again
        self.taken: set[Any] = set()  # doubtful ones whose key another client had since
        self.fences: set[tuple[bytes, int]] = set()  # with their keys
        self.highest: dict[bytes, int] = {}  # fence of each key
        self.fenced = 0  # grants with one
        n = random.choice([1, 3, 3, 3, 5])
        self.servers = [Server(self, i, random) for i in range(n)]
        self.clients = [Client(self, name, random) for name in "ABC"[: random.choice([2, 2, 3])]]
        for client in self.clients:
            client.turn()

    def draw(self, count: int) -> list[bytes]:
        return [b"%040x" % next(self.tokens) for _ in range(count)]

    # -- time

    def at(self, when: int, what: Callable[[], None]) -> None:
        heapq.heappush(self.events, (when, next(self.order), what))

    def later(self, delay_ns: int, what: Callable[[], None]) -> None:
        self.at(self.now + delay_ns, what)

    def run(self, ns: int) -> None:
        """Let time pass, with all that happens meanwhile."""
        until = self.now + ns
        while self.events and self.events[0][0] <= until:
            when, _, what = heapq.heappop(self.events)
            self.now = max(self.now, when)
            what()
            self.steps += 1
            self.check()
        self.now = until

    # -- the network

    def delay(self) -> int:
        """How long something takes to arrive."""
        return self.random.randint(MS // 20, self.slowest_ns)

    def dial(self, client: Client, connection: Any) -> None:
        """Connect a client to its master's server."""
        server = self.servers[connection.index]
        link = Link(client, server, connection, next(self.numbers))
        connection.local = f"{client.name}:{link.number}"
        client.links[connection] = link

        def arrive() -> None:
            if server.up:
                server.links.append(link)
                self.later(self.delay(), established)
            else:
                self.later(self.delay(), refused)

        def established() -> None:
            if connection.state == CONNECTING:
                connection.connected(client.now())
                client.turn()

        def refused() -> None:
            if connection.state == CONNECTING and not client.stopped:
                client.fleet.broke(connection, "refused", "connection refused", client.now())
                client.turn()

        self.later(self.delay(), arrive)

    def carry(self, link: Link, data: bytes, up: bool) -> None:
        """Bytes on their way, in order."""
        when = link.last[up] = max(link.last[up], self.now + self.delay() + link.slow_ns)

        def arrive() -> None:
            if link.lossy:
                return
            if up:
                if link.open:
                    link.inbox += data
                    link.server.read(link)
            else:
                link.arrived += data
                link.client.turn()

        self.at(when, arrive)

    def tell_of_release(self, server: Server, client: Client, key: bytes) -> None:
        """A message to a client that listens. Some are late, some are lost."""

        def arrive() -> None:
            client.heard.append((key, server.index))
            client.turn()

        if self.random.random() < 0.9:
            self.later(self.delay() * self.random.choice([1, 1, 1, 30]), arrive)

    def reset(self, link: Link) -> None:
        """A client closes a connection. If that is lost, the server executes what is on its way."""

        def arrive() -> None:
            if link.open and link in link.server.links:
                link.open = False
                link.inbox = b""
                link.server.links.remove(link)

        if not link.lossy and self.random.random() < 0.8:
            self.at(max(link.last[True], self.now + self.delay()), arrive)

    # -- what must hold

    def check(self) -> None:
        """After every event."""
        inside: set[Any] = set()
        keys: set[bytes] = set()
        for client in self.clients:
            now = client.now()
            for hold in client.wanted:
                if hold.state != HELD or now >= hold.deadline_ns:
                    continue
                inside.add(hold)
                if hold in self.over:
                    self.fail(f"{hold.key.decode()} was lost, and is held again")
                if hold.key in keys:
                    self.fail(f"two clients hold {hold.key.decode()}")
                keys.add(hold.key)
                until = client.clock.when(hold.deadline_ns)
                lasting = 0
                for server in self.servers:
                    value, expires = server.keys.get(hold.key, (b"", 0))
                    lasting += hold.secret in server.lost or (
                        value == hold.secret and server.clock.when(expires) >= until
                    )
                if 2 * lasting <= len(self.servers):
                    self.fail(f"{client.name} claims more time than the servers give it")
        self.doubtful |= self.inside - inside
        for hold in [*self.doubtful]:
            if hold in inside and hold in self.taken:
                self.fail(f"{hold.key.decode()} is held again, and was another client's")
            if hold in inside or hold.state != HELD:
                self.doubtful.discard(hold)
            elif hold.key in keys:
                self.taken.add(hold)
        self.inside = inside

    def fail(self, what: str) -> None:
        raise Broken(what)

    def tell(self, what: str) -> None:
        """Note what happens, if the story is to be read."""
        if self.story is not None:
            self.story.append(f"{self.now / MS:10.3f} ms  {what}")
