"""A token can release or adopt only its own lock, never a later lock on the same name."""

from simulation import faults, verbs
from simulation.scheduler import World


class Tokens(World):
    """Locks are rapidly handed over, detached and adopted, and old tokens are reused."""

    actions = dict.fromkeys(faults.CONNECTIONS, 1) | {
        verbs.lock: 5,
        verbs.acquire: 3,
        verbs.acquire_as: 1,
        verbs.token: 4,
        verbs.extend: 4,
        verbs.detach: 3,
        verbs.adopt: 6,
        verbs.release_token: 6,
        verbs.release: 6,
        verbs.cancel: 2,
    }
    reaches = ("hand-over", "adoption", "detached token", "released token", "held token")
    pauses_ms = (0, 1, 1, 5, 5, 30)
    keys = (b"a",)
    ttls_ms = (300, 5000)


class FailedTransfers(Tokens):
    """A `detach` that is cancelled leaves no key, unless the program knows a token."""

    actions = dict.fromkeys(faults.CONNECTIONS, 0.5) | {
        verbs.acquire: 8,
        verbs.token: 2,
        verbs.extend: 3,
        verbs.detach: 8,
        verbs.adopt: 2,
        verbs.release_token: 2,
    }
    reaches = ("adoption", "failed detach of a known token", "failed detach of an unknown token")
    cancel_share = 0.9
    keys = (b"a", b"b", b"c")
    ttls_ms = (300, 60_000)
