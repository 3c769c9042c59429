"""A call whose process is paused while it awaits replies must end soon after the pause."""

from simulation import faults, verbs
from simulation.scheduler import World


def stalled_race(world, random):
    """All clients try one name at once, and one of them is paused within the first round trips."""
    world.count_action("stalled_race", "all")
    verbs.try_lock(world, random)
    world.run(random.randrange(4 * world.slowest_ns))
    random.choice([faults.stop, faults.hold_the_gil])(world, random)


class Stalls(World):
    """Only processes fail. `program.acquire` checks how long each call takes."""

    actions = {stalled_race: 4, verbs.acquire: 1}  # noqa: RUF012
    reaches = ("script fingerprint",)
    length = 8
    pauses_ms = (60, 3000)
    ttls_ms = (5000,)

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([3, 4, 5])
        self.processes = random.randint(3, 5)
