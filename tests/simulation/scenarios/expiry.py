"""No command may end a key before the deadline that its holder sees."""

from simulation import faults, verbs
from simulation.world import World


class Expiry(World):
    """One lock is extended and renewed under changing terms, while commands arrive late."""

    actions = faults.CONNECTIONS | {
        verbs.acquire: 8,
        verbs.extend: 10,
        verbs.start_renewal: 5,
        verbs.stop_renewal: 1,
        verbs.remaining: 1,
        verbs.release: 1,
        faults.slow_down: 8,
        faults.hold_the_gil: 1,
        faults.hang: 2,
        faults.flush_scripts: 1,
        faults.evict_script: 5,
    }
    reaches = ("error NOSCRIPT", "connection that survives CLIENT KILL")
    keys = (b"a",)
    ttls_ms = (300, 1000, 5000)

    def configure(self, random):
        super().configure(random)
        self.n = random.choice([1, 1, 3])
        self.processes = random.choice([1, 1, 2])
        self.kill = random.choice(["works", "refused", "proxy"])
