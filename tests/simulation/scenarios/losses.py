"""A loss is known as soon as a reply shows it, and a replica that lacks the key shows none."""

from support.world import BY_SHA, BY_TEXT, MS, Master

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.label import token_of
from simulation import faults, program, verbs
from simulation.scheduler import World
from simulation.server import tokens_in


@faults.fault
def delete_key(client, server, random):
    """Delete a name's key on all servers. The locks that it had may then have two holders."""
    world = client.world
    key = random.choice(world.keys)
    tokens = set()
    for each in world.servers:
        if key in each.keys:
            tokens.update(tokens_in(each.keys.pop(key)[0]))
    for each in world.servers:
        each.lost |= tokens
    world.excuse(tokens)
    world.deleted.update({lock: world.now for lock in world.history if lock.secret in tokens})


@faults.fault
def lead_to_replica(client, server, random):
    """For a while, the server's address leads to an empty replica."""
    replica = Master()
    replica.replica = True

    def answer(words):
        if "release" in (BY_SHA.get(words[1]) or BY_TEXT.get(words[1], "")):
            # A release takes a replica's reply for a loss, and leaves its key on the primary.
            server.world.excuse({token_of(word) for word in words[3:]})
        return replica(words, server.now())

    server.answers = {"SET": answer, "script": answer}
    server.world.later(random.choice([20, 400]) * MS, server.answers.clear)


@verbs.verb
def read_lock(client, random):
    world, since_ns = client.world, client.world.now
    key = random.choice(world.keys)
    request = program.draw_request(world, random, wait_ns=0, fair=True)
    world.asks(client, [key], request)
    hold = yield from acquire_read(client.session, request, key, key, True)
    if hold is not None and hold.state is HELD:
        client.locks.append(program.Lock(client, hold, since_ns))


class Losses(World):
    """Keys are deleted, replicas answer, and clients ask about their locks or take them again.

    Attributes:
        excused: the tokens to which the invariants no longer apply.
        deleted: the locks whose key was deleted after their grant, and when.
    """

    actions = (faults.PROCESSES | faults.CONNECTIONS) | {
        verbs.acquire: 12,
        verbs.acquire_many: 3,
        read_lock: 3,
        verbs.extend: 3,
        verbs.owned: 5,
        verbs.locked: 5,
        verbs.holder: 5,
        verbs.release: 2,
        verbs.detach: 1,
        verbs.adopt: 2,
        verbs.release_token: 1,
        delete_key: 7,
        lead_to_replica: 4,
    }
    reaches = ("loss shown by a grant", "loss shown by a query", "error READONLY")
    ttls_ms = (1000, 5000, 60_000)

    def configure(self, random):
        super().configure(random)
        self.excused, self.deleted = set(), {}

    def excuse(self, tokens):
        self.excused |= tokens
        self.orphans |= tokens
        for lock in self.history:
            if lock.secret in tokens:
                for each in lock.lineage:
                    each.protected = False

    def conflict(self, lock, other):
        is_shared = lock.hold.request.kind.shared and other.hold.request.kind.shared
        return lock.name == other.name and not is_shared

    def granted(self, lock, since_ns):
        """No client believes in a lock whose key it has since been granted again."""
        lock.protected &= lock.secret not in self.excused
        super().granted(lock, since_ns)
        client = lock.client
        if client.session.settings.contract.shares_keys:
            return
        # Not `since_ns`: a hand-over passes on a grant that may be older than the call.
        sent_ns = client.clock.when(lock.hold.acquire_round.started_at)
        for earlier, deleted_ns in self.deleted.items():
            is_rival = earlier.client is client and self.conflict(lock, earlier)
            if is_rival and sent_ns > deleted_ns and earlier.secret != lock.secret:
                if earlier.is_held():
                    self.fail(f"{client.name} holds {lock.name} twice")
                self.counts["loss shown by a grant"] += earlier.hold.reason == "foreign"
