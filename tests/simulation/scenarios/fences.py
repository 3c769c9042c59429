"""Fencing tokens increase with each holder, even if masters' counters differ or are rolled back."""

from support.world import MS

from simulation import faults, program, verbs
from simulation.scheduler import World


@verbs.verb
def fenced_block(client, random):
    world = client.world
    request = program.draw_request(world, random, wait_ns=0, fence=True)
    if lock := (yield from program.acquire(client, request, random.choice(world.keys))):
        yield from program.work_under(lock, random.choice([0, 0, 50 * MS]))


class Fences(World):
    """Callers briefly hold locks with fencing tokens.

    Faults that lose data have low weights, because a server grants no lock for a while after one.
    """

    actions = faults.CONNECTIONS | {
        fenced_block: 50,
        faults.go_down: 0.5,
        faults.reply_with_errors: 3,
        faults.save_snapshot: 3,
        faults.restart_with_loss: 0.5,
        faults.fail_over_and_back: 1,
    }
    reaches = ("fences", "script raise")
    pauses_ms = (0, 1, 5, 60)
    ttls_ms = (300,)
    guarded = True
