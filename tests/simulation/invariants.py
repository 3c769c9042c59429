"""The invariants of all scenarios, checked after each event, at each grant, and at the end."""

from support.world import MS

from redlock_fast._locking.hold import HELD, LOST
from redlock_fast._locking.label import token_of
from redlock_fast._protocol.scripts import QUEUE
from simulation.server import tokens_in

# How long after its deadline a lock's loss may be reported. The background call that reports it
# may first be preempted a few times, for up to 3 ms each (`Client._schedule`).
REPORT_NS = 10 * MS


def check_locks(world):
    """Locks exclude each other, servers keep them until their deadlines, and losses are final."""
    for lock in world.locks:
        if lock.hold.state is LOST and lock.protected:
            _check_lost(world, lock)
    world.locks = [each for each in world.locks if each.hold.state is HELD and each.protected]
    held, expired = [], []
    for lock in world.locks:
        is_valid = lock.client.now() < lock.hold.deadline_ns and not lock.is_lapsed()
        (held if is_valid else expired).append(lock)
    for i, lock in enumerate(held):
        if any(world.conflict(lock, other) for other in held[:i]):
            world.fail(f"two callers hold {lock.name}")
        _check_held(world, lock)
    for lock in expired:
        client = lock.client
        lock.superseded = lock.superseded or any(world.conflict(lock, other) for other in held)
        due_ns = max(lock.hold.deadline_ns, client.resumed_ns) + REPORT_NS
        if lock.watched and client.running and client.now() > due_ns:
            world.fail(f"{client.name} is not told that {lock.name} has expired")


def _check_lost(world, lock):
    """A lock is lost only at its deadline, or if a server has lost its key.

    A drop-in's lock that is renewed past its deadline may also find that its key has expired.
    """
    hold = lock.hold
    if hold.reason == "expired":
        if lock.client.now() < hold.deadline_ns:
            world.fail(f"{lock.name} counts as expired before its deadline")
    elif not lock.is_lapsed() and not any(lock.secret in server.lost for server in world.servers):
        world.fail(f"{lock.name} counts as lost, and no server has lost its key")


def _check_held(world, lock):
    hold, client = lock.hold, lock.client
    if lock.over:
        world.fail(f"{lock.name} was lost, and is held again")
    if lock.superseded:
        world.fail(f"{lock.name} is held again, and was another caller's")
    if hold.deadline_ns > lock.limit_ns and not lock.extending:
        world.fail(f"{lock.name} is renewed beyond max_hold")
    until = client.clock.when(hold.deadline_ns)
    lasting, token = 0, token_of(hold.token)
    for server in world.servers_of(hold.key):
        lasting += token in server.lost or server.expiry_ns(hold.key, token) >= until
    if 2 * lasting <= world.n:
        world.fail(f"{client.name} claims more time for {lock.name} than the servers give it")


def _breaks_clock_condition(world, lock):
    """Is this attempt outside the documented condition for `fence_from_clock`?

    Its client's clock lags by so much, and the attempt took so long, that the sum is `max_ttl`.
    """
    client = lock.client
    lag_us = max(other.skew_us for other in world.clients) - client.skew_us
    took_us = (client.now() - lock.hold.acquire_round.started_at) // 1000
    return world.fence_from_clock and lag_us + took_us >= world.max_ttl_ms * 1000


def check_fence(world, lock, since_ns):
    """Check that a fencing token is unique, and above all those issued before its call began."""
    fences = world.fences.setdefault(lock.name, {0: -1})
    fence = lock.hold.fence
    if fence in fences:
        world.fail(f"{lock.name} has a fence twice, or none")
    highest = max(other for other, when in fences.items() if when <= since_ns)
    if highest > fence and not _breaks_clock_condition(world, lock):
        world.fail(f"{lock.name} has a fence below that of an earlier holder")
    fences[fence] = world.now


def check_client_at_rest(world, client):
    """Check that, with all locks released, the client has no waiters or pending deletes left."""
    if any(call is not client.background for call in client.calls):
        world.fail(f"{client.name} waits for a lock that is free")
    if client.engine.has_deletes():
        world.fail(f"{client.name} still has deletions to send")
    for name in ("waiting", "queues", "callers", "reviews"):
        if getattr(client.session.queues, name):
            world.fail(f"{client.name} keeps waiting state: {name}")
    if client.session.index.holds or client.session.index.others:
        world.fail(f"{client.name} still lists a lock")
    if client.subscriber.listeners or client.session.queues.servers.watches:
        world.fail(f"{client.name} still listens to a channel")


def is_orphaned(world, server, key):
    """Return whether all of the key's tokens have expired or need no deletion by any client."""
    owned = set(tokens_in(server.keys[key][0])) - set(map(token_of, world.orphans))
    return all(server.expiry_ns(key, token) <= world.now for token in owned)


def check_server_at_rest(world, server):
    """Check that no queue or lock key is left on the server.

    A lock's key may stay if no client has to delete it, as after a crash. It may also stay in runs
    where CLIENT KILL fails, because a broken connection's SET can then run after its delete.
    """
    for key in list(server.keys):
        value = server.get(key, server.now())
        if value is None or key.startswith(b"redlock_fast:"):
            continue
        deletable = world.kill == "works" and not is_orphaned(world, server, key)
        if deletable or key.endswith(QUEUE):
            world.fail(f"master {server.index} still has {key.decode()}")
