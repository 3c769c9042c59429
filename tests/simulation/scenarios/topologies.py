"""Masters that move: slots migrate, primaries are replaced, and addresses go to other servers."""

from collections import Counter, defaultdict
from functools import partial

from support.world import MS, OK, info, make_engine

from redlock_fast._io.lookups.discovery import discover
from redlock_fast._io.lookups.endpoints import LookupFailed
from redlock_fast._io.lookups.survey import STAGGER_S, Survey
from redlock_fast._protocol import scripts
from redlock_fast._protocol.connection.dial import LookupResult
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import QUEUE
from redlock_fast._protocol.wire.slots import slot_of
from simulation import faults, verbs
from simulation.scheduler import World
from simulation.server import Server

CALLS = {
    verbs.lock: 8,
    verbs.acquire: 8,
    verbs.acquire_many: 3,
    verbs.extend: 8,
    verbs.release: 8,
    verbs.release_many: 2,
    verbs.cancel: 2,
}


class Member(Server):
    """One server of a Cluster or Sentinel set. Its port is its index in `World.servers` plus 1."""

    @property
    def endpoint(self):
        return "127.0.0.1", self.world.servers.index(self) + 1

    @property
    def group(self):
        return self.world.groups[self.index]

    def copy(self, source, key):
        """Copy a key from `source`, converting its expiry times to this server's clock."""

        def convert(shown):
            return shown if shown > FOREVER // 4 else self.clock.read(source.clock.when(shown))

        value, expires = source.keys[key]
        if isinstance(value, dict):
            value = type(value)({token: convert(ends) for token, ends in value.items()})
        self.keys[key] = value, convert(expires)


def resp(value):
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(map(resp, value))
    return b":%d\r\n" % value if isinstance(value, int) else b"$%d\r\n%s\r\n" % (len(value), value)


class SimulatedSurvey(Survey):
    """Simulates the queries with which a client finds a Sentinel primary or a Cluster's nodes.

    Each server replies after the delay that `distances_s` has for its port. One may never reply.

    Attributes:
        now_s: the elapsed time. All replies show the servers' state at the start of the look-up.
    """

    def __init__(self, world, timeout_s, distances_s, silent):
        self.world, self.timeout_s, self.distances_s = world, timeout_s, distances_s
        self.silent, self.failures, self.now_s, self.patience_s = silent, [], 0, None
        self.missed, self.most_s = world.random.choice(world.missed), 0.8 * timeout_s

    def hurry(self, wanted, patience_s=STAGGER_S):
        self.patience_s = min(patience_s, self.most_s) if wanted else None

    def has_time_to_repeat(self, after_s):
        return 4 * max(after_s, self.now_s) <= self.most_s

    def begin_repeat(self):
        self.patience_s, self.most_s = None, self.most_s - self.now_s

    def choose_connected(self):
        return None  # only TLS connections are kept

    def run(self, servers, commands, at_once):
        servers, visits = iter(() if self.silent else servers), []
        while True:
            prompt = [
                began + STAGGER_S for _, began, *_ in visits if self.now_s < began + STAGGER_S
            ]
            if len(prompt) < at_once and not self.patience_s and (server := next(servers, None)):
                port = int(server.address.rpartition(":")[2])
                took_s = self.distances_s[port] + self.world.latency() / 1e9
                visits.append((self.now_s + took_s, self.now_s, port, server))
                self.world.counts["connection of a look-up"] += 1
                continue
            if not visits:
                return
            due_s, began_s, port, server = visit = min(visits, key=lambda visit: visit[0])
            limit_s = began_s + (self.patience_s or self.timeout_s)
            self.now_s = max(self.now_s, min(due_s, limit_s, *prompt))
            if self.now_s >= min(due_s, limit_s):
                visits.remove(visit)
                replies = [self.world.reply(port, command) for command in commands]
                if due_s <= limit_s and port % 3 != self.missed and None not in replies:
                    yield server, replies


class Discovering(World):
    """The base for scenarios whose clients find their servers with the real discovery code.

    Subclasses define `url(index)`, and `reply(port, command)`, which returns None for an error.

    Attributes:
        groups: the servers of each master.
        cut_off: for each client, the time until which its look-ups fail.
        distances_s: for each client and port, how long that server takes to answer a look-up.
    """

    # Each look-up picks one of these values, and gets no reply from the server whose port modulo 3
    # equals it. With None, no server is left out.
    missed = 0, 1, 2, None, None, None

    def make_servers(self, random):
        self.cut_off = {}
        delays_s = random.choice([[0], [0, 0.15], [0, 0.15, 0.5]])
        if self.timeouts.connect_ns < 1000 * MS:
            delays_s = [0, 0.12]  # longer delays could make a majority miss the timeout
        self.distances_s = defaultdict(lambda: defaultdict(partial(self.random.choice, delays_s)))
        self.groups = [
            [self.member(self, i, random) for _ in range(self.size)] for i in range(self.n)
        ]
        return [server for group in self.groups for server in group]

    def make_engine(self, client):
        engine = make_engine(
            masters=[self.url(i) for i in range(self.n)],
            timeouts=self.timeouts,
            jitter=client.random.random,
            quarantine=self.quarantine,
        )
        engine.topology.resolve = partial(self._ask, client)
        return engine

    def connections_due(self, client, now):
        engine = client.engine
        for i in range(len(engine.topology.nodes)):
            for spare in (False, True):
                while connection := engine.topology.to_open(i, spare, engine.wants(), now):
                    address = engine.topology.address_for(connection, now)
                    if connection.outcome:
                        engine.after_break(connection, now)
                    if address:
                        yield connection, self.servers[address[1][1] - 1]

    def _ask(self, client, question):
        answer = LookupResult()
        self.later(self.latency(), self._look_up, client, question, answer)
        return answer

    def _look_up(self, client, question, answer):
        silent = self.now < self.cut_off.get(client, 0)
        survey = SimulatedSurvey(self, question.timeout_ns / 1e9, self.distances_s[client], silent)
        try:
            discover(answer, question, survey)
        except LookupFailed as failure:
            answer.outcome, answer.cause = failure.outcome, failure.cause
        self.later(self.delay_of(answer, survey), self._answered, client, answer)

    def delay_of(self, answer, survey):
        return int(survey.now_s * 1e9) + (150 * MS if self.random.random() < 0.1 else 0)

    def _answered(self, client, answer):
        answer.done = True
        client.turn()


@faults.fault
def fail_lookups(client, server, random):
    client.world.cut_off[client] = client.world.now + random.choice([200, 9000]) * MS


# -- Cluster


class Node(Member):
    """A Cluster node, or a foreign server at that node's address if `stranger` is set.

    `stranger` is "server" or "cluster" for an unrelated one, or "removed" for this node after it
    has left and formed a Cluster of its own.
    """

    stranger = None

    def slots(self):
        """The reply to CLUSTER SLOTS."""
        if self.stranger:
            port = self.endpoint[1]
            name = b"node %d" % port if self.stranger == "removed" else b"stranger"
            return None if self.stranger == "server" else [[0, 16383, [b"127.0.0.1", port, name]]]
        return self.world.slots(self.index)

    def answer(self, words, link):
        if words[0] == b"CLUSTER":
            self.world.counts["connection to a stranger"] += bool(self.stranger)
            rows = self.slots()
            return resp(rows) if rows else b"-ERR This instance has cluster support disabled\r\n"
        if self.stranger:
            return super().answer(words, link)
        asking, link.asking = getattr(link, "asking", False), words[0] == b"ASKING"
        if link.asking:
            return OK
        if words[0] in (b"SET", b"EVAL", b"EVALSHA"):
            if words[0] != b"SET" and words[2] != b"1":
                self.world.fail("a command to a Cluster has several keys")
            key = words[1 if words[0] == b"SET" else 3]
            slot = self.index, slot_of(key)
            owner, target = self.world.owner_of(*slot), self.world.targets.get(slot)
            if owner is self and target and self.get(key, self.now()) is None:
                return self._redirect("ASK", slot[1], target)
            if owner is not self and not (asking and target is self):
                return self._redirect("MOVED", slot[1], owner)
        return super().answer(words, link)

    def _redirect(self, kind, slot, node):
        self.world.counts[kind] += 1
        if self.world.verbose:
            self.world.note(f"    node {self.endpoint[1]}: {kind} {slot} {node.endpoint[1]}")
        return f"-{kind} {slot} :{node.endpoint[1]}\r\n".encode()

    def publish(self, channel, payload):
        heard = {node: Server.publish(node, channel, payload) for node in self.group}
        return heard[self]

    def hand_over(self, target, slot):
        for key in [key for key in self.keys if slot in (None, slot_of(key))]:
            if self.get(key, self.now()) is not None:
                target.copy(self, key)
                del self.keys[key]


@faults.fault
def migrate(client, target, random):
    world = target.world
    slot = target.index, slot_of(random.choice(world.keys) + random.choice([b"", b"", b"", QUEUE]))
    source = world.owner_of(*slot)
    if source is target or target.stranger or world.now < world.settled_ns.get(slot, 0):
        return

    def finish():
        world.owners[slot] = world.targets.pop(slot)

    world.targets[slot] = target
    moved_ns, more_ns = (random.choice([0, 5, 100, 1000]) * MS for _ in range(2))
    world.later(moved_ns, source.hand_over, target, slot[1])
    world.later(moved_ns + more_ns, finish)
    # Keep this slot in place for 1.5 s afterwards. A command that stayed in flight during two
    # migrations of its slot could leave a key behind.
    world.settled_ns[slot] = world.now + moved_ns + more_ns + 1500 * MS


@faults.fault
def replace_node(client, old, random):
    """Fail over without losing writes. A lossy failover could grant a lock twice."""
    if not old.stranger and _promote_another(old, random):
        old.up = False
        old.world.later(random.choice([30, 3000]) * MS, setattr, old, "up", True)


@faults.fault
def reuse_address(client, old, random):
    """A node is replaced, and an unrelated server has its address for a while."""

    def come_back():
        old.stranger, old.keys = None, {}
        old.restart()

    if not any(node.stranger for node in old.group) and _promote_another(old, random):
        old.stranger = random.choice(["server", "cluster", "removed"])
        old.world.later(random.choice([500, 8000]) * MS, come_back)


def _promote_another(old, random):
    world = old.world
    if any(index == old.index for index, _ in world.targets):
        return False
    new = random.choice([node for node in old.group if node is not old and not node.stranger])
    old.hand_over(new, None)
    world.owners = {slot: new if node is old else node for slot, node in world.owners.items()}
    old.restart()
    return True


class Resharding(Discovering):
    """Each master is a Cluster of three nodes.

    Attributes:
        owners: maps (master, slot) to the node that owns the slot. Slot None is the default.
        targets: maps (master, slot) to the node that the slot is migrating to.
    """

    actions = CALLS | faults.PROCESSES | faults.CONNECTIONS | dict.fromkeys(faults.SERVERS, 1)
    actions |= {verbs.acquire_as: 4, migrate: 15, replace_node: 1, fail_lookups: 0.5}
    reaches = ("ASK", "MOVED")
    member, size = Node, 3

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 1, 3])

    def make_servers(self, random):
        servers = super().make_servers(random)
        self.owners = {(i, None): group[0] for i, group in enumerate(self.groups)}
        self.targets, self.settled_ns = {}, {}
        return servers

    def owner_of(self, index, slot):
        return self.owners.get((index, slot), self.owners[index, None])

    def servers_of(self, key):
        servers = []
        for i in range(self.n):
            owner = self.owner_of(i, slot_of(key))
            here = owner.get(key, owner.now()) is not None
            servers.append(owner if here else self.targets.get((i, slot_of(key)), owner))
        return servers

    def url(self, index):
        return "redis+cluster://" + ",".join(f"127.0.0.1:{3 * index + i}" for i in (1, 2, 3))

    def reply(self, port, command):
        return self.servers[port - 1].slots()

    def slots(self, index):
        """Return Cluster `index`'s CLUSTER SLOTS reply. Each range lists all nodes as replicas."""
        moved = [slot for i, slot in self.owners if i == index and slot is not None]
        starts = sorted({0, *moved, *(slot + 1 for slot in moved)})
        listed = {
            node: [b"127.0.0.1", node.endpoint[1], b"node %d" % node.endpoint[1]]
            for node in self.groups[index]
            if not node.stranger
        }
        return [
            [first, end - 1, listed[self.owner_of(index, first)], *listed.values()]
            for first, end in zip(starts, [*starts[1:], 16384], strict=True)
        ]


class ReusedAddresses(Resharding):
    """The address of a replaced node goes to an unrelated server or Cluster."""

    actions = CALLS | faults.PROCESSES | {reuse_address: 6, migrate: 2, faults.cut: 2}
    reaches = ("connection to a stranger",)


# -- Sentinel


class Monitored(Member):
    replica = False

    def answer(self, words, link):
        if words[0] == b"INFO" and self.replica:
            return info(self.run_id, role="slave")
        if self is not self.world.primaries[self.index] and words[0].startswith(b"EVAL"):
            self.world.counts["command to a deposed primary"] += 1
        return super().answer(words, link)

    def expiry_ns(self, key, token):
        """Return the token's latest expiry on any server of the Sentinel set.

        A key on the old primary still protects its lock after a failover, because the new primary
        is in quarantine: it grants no lock until such keys have expired.
        """
        if any(token in server.lost for server in self.group):
            return FOREVER
        return max(Server.expiry_ns(server, key, token) for server in self.group)

    def demote(self):
        if self is not self.world.primaries[self.index]:
            self.replica = True
            self.disconnect()


@faults.fault
def fail_over(client, server, random):
    """Promote the replica, which may lack locks. The old primary may accept writes for 11 s."""
    world = server.world
    old = world.primaries[server.index]
    new = world.primaries[old.index] = next(other for other in old.group if other is not old)
    world.announce(new, world.epochs[old.index] + 1, random)
    new.disconnect()
    new.roll_back({})
    new.replica, new.replid = False, str(next(world.serials))
    for key in old.keys:
        if key.startswith(b"redlock_fast:") or random.random() < 0.3:
            new.copy(old, key)
    world.later(random.choice([0, 500, 11_000, 11_000]) * MS, old.demote)


@faults.fault
def lose_sentinel_state(client, server, random):
    """For a while, one Sentinel knows no peers and reports an unrelated server as the primary.

    Its configuration epoch is either 0 or higher than that of the other Sentinels.
    """
    _stray(server, random, random.choice([0, 0, server.world.epochs[server.index] + 1]), 0)


@faults.fault
def cut_sentinel_off(client, server, random):
    """For a while, one Sentinel reports a wrong primary, as if it had missed a failover.

    It reports the oldest configuration epoch (0), and the normal number of other Sentinels (2).
    """
    _stray(server, random, 0, 2)


def _stray(server, random, epoch, others):
    world, index = server.world, server.index
    if index not in world.strays:
        world.strays[index] = random.randrange(3), epoch, others
        world.later(random.choice([500, 8000]) * MS, world.strays.pop, index)


class Monitoring(Discovering):
    """Each master is a set of three Sentinels, a primary, a replica and an unrelated server.

    Attributes:
        primaries, epochs: the latest configuration of each set.
        sentinels: the configuration that each Sentinel of each set reports, as (primary, epoch).
        strays: per set, (index, epoch, peer count) of a Sentinel that names the unrelated server.
    """

    member, size = Monitored, 3

    def make_servers(self, random):
        servers = super().make_servers(random)
        self.primaries = [group[0] for group in self.groups]
        self.epochs = [0] * self.n
        self.sentinels = [[(primary, 0)] * 3 for primary in self.primaries]
        self.strays = {}
        return servers

    def servers_of(self, key):
        return self.primaries

    def url(self, index):
        hosts = ",".join(f"127.0.0.1:{1000 + 3 * index + i}" for i in range(3))
        return f"redis+sentinel://{hosts}/locks"

    def announce(self, primary, epoch, random=None):
        """Change a set's configuration. With `random`, its Sentinels learn of that one by one."""

        def learn(i):
            self.sentinels[index][i] = self.primaries[index], self.epochs[index]

        index = primary.index
        self.primaries[index], self.epochs[index] = primary, epoch
        for i in range(3):
            if random:
                self.later(random.choice([0, 50, 2000]) * MS, learn, i)
            else:
                learn(i)

    def reply(self, port, command):
        index, i = divmod(port - 1000, 3)
        (primary, epoch), others = self.sentinels[index][i], 2
        if index in self.strays and self.strays[index][0] == i:
            primary, (_, epoch, others) = self.groups[index][2], self.strays[index]
        return {
            "MASTER": [b"config-epoch", b"%d" % epoch, b"num-other-sentinels", b"%d" % others],
            "GET-MASTER-ADDR-BY-NAME": [b"127.0.0.1", b"%d" % primary.endpoint[1]],
            "MYID": b"%d" % port,
        }[command[1]]


class SentinelFailovers(Monitoring):
    """Failovers lose keys, but no lock may have two holders.

    Clients use a quarantine, so a new primary grants no lock until the old one's have expired.
    """

    actions = CALLS | faults.PROCESSES | dict.fromkeys(faults.CONNECTIONS, 1)
    actions |= {fail_over: 2, fail_lookups: 2, lose_sentinel_state: 1, faults.hang: 1}
    reaches = ("command to a deposed primary", "error QUARANTINED", "fences")
    guarded = True
    keys = (b"a",)
    ttls_ms = (300, 1000)
    pauses_ms = (0, 1, 60, 300, 1000)

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 1, 3])
        self.fence_from_clock = True

    def make_servers(self, random):
        servers = super().make_servers(random)
        for server in self.primaries if self.guarded else ():
            server.keys[scripts.HISTORY_KEY] = server.keys[scripts.HISTORY_KEY][0] + b" 0", FOREVER
        return servers


@faults.fault
def switch_primary(client, server, random):
    """Change the primary, as a failover or an operator's `SENTINEL REMOVE` and `MONITOR` does.

    A failover raises the configuration epoch, whereas those commands reset it to 0.
    """
    world = server.world
    new = next(other for other in server.group if other is not world.primaries[server.index])
    world.announce(new, random.choice([0, world.epochs[server.index] + 1]))
    world.ignored.clear()


class DisagreeingSentinels(Monitoring):
    """Clients have no quarantine, and follow the majority of the Sentinels.

    A primary and its replica share their keys here, so a lock can be granted twice only if a client
    uses the unrelated server.

    Attributes:
        ignored: for each connection to a server that is not the primary, how many look-ups have
            found a majority for the real primary while the client kept that connection.
    """

    actions = CALLS | {faults.crash: 3, lose_sentinel_state: 3, cut_sentinel_off: 3}
    actions |= {switch_primary: 2}
    reaches = ("look-up that names another server",)
    pauses_ms = (0, 1, 60, 300, 1000)

    def configure(self, random):
        super().configure(random)
        self.n = 1
        self.ignored = Counter()

    def make_servers(self, random):
        primary, replica, unrelated = super().make_servers(random)
        replica.keys, replica.clock = primary.keys, primary.clock
        return [primary, replica, unrelated]

    def _look_up(self, client, question, answer):
        super()._look_up(client, question, answer)
        connection = client.engine.topology.nodes[0].connection
        link = client.links.get(connection)
        is_majority = not answer.outcome and not answer.minority
        if link and link.server is not self.primaries[0] and is_majority:
            self.counts["look-up that names another server"] += 1
            self.ignored[connection] += 1
            if self.ignored[connection] > 2:
                self.fail(f"{client.name} ignores a majority of the Sentinels")
