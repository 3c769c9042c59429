"""A client refreshes its wait queue entries in batches, so that they do not expire.

The scan for entries that are due is rate-limited, because it visits every awaited lock.
"""

from support.world import MS

from redlock_fast._locking.request import Request
from redlock_fast._locking.waiting import batching
from redlock_fast._locking.waiting.position import REFRESH_NS
from redlock_fast._protocol.round.rules import FOREVER
from simulation import program
from simulation.test_fairness import healthy


def waiting_for(names, apart_ns):
    """Return a client with `names` sleeping callers, each queued for a different held lock."""
    world = healthy(1)
    world.latency = lambda: MS // 100
    (client,), (server,) = world.clients, world.servers
    client.session.settings.retry_delay_ns = 3_600_000 * MS
    for i in range(names):
        server.keys[b"%d" % i] = (b"rival", FOREVER)
        client.start(program.acquire(client, Request(1000, FOREVER), b"%d" % i))
        client.turn()
        world.run(apart_ns)
    world.run(5 * MS)
    return client


def batch_size(client, now):
    """Return how many other queue entries would be batched with a refresh at `now`."""
    joins = next(batching.refresh_others(client.session.queues, id, now), None)
    return 0 if joins is None else joins.item_count


def test_frequent_queue_refreshes_are_batched_and_miss_no_entry():
    """Request a refresh every `apart_ns`, which is also the interval at which entries fall due.

    Without a rate limit, each request would scan and find a batch of one entry. With it, scans are
    at least `gap_ns` apart, so there are fewer batches, which together must still have every entry.
    """
    names, apart_ns = 40, MS // 10
    client = waiting_for(names, apart_ns)
    times = range(client.now(), client.now() + REFRESH_NS * 2 // 3, apart_ns)
    batches = [size for now in times if (size := batch_size(client, now))]
    gap_ns = client.session.queues.servers.min_pause_ns() // 16
    assert sum(batches) == names
    assert 1 < len(batches) <= names * apart_ns // gap_ns + 2


def test_after_a_full_refresh_batch_the_remaining_entries_are_refreshed_at_once(monkeypatch):
    monkeypatch.setattr(batching, "MAX_BATCH", 8)
    client = waiting_for(11, 0)
    now = client.now() + REFRESH_NS * 2 // 3
    assert [batch_size(client, now) for _ in range(3)] == [8, 3, 0]
