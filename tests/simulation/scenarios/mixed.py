"""Scenarios that mix all library calls with all faults."""

from simulation import faults, verbs
from simulation.scheduler import World


class Mixed(World):
    """All calls, and all faults except those that lose a server's locks."""

    actions = verbs.ALL | faults.PROCESSES | faults.CONNECTIONS | faults.SERVERS
    reaches = ("hand-over", "reported loss", "script release many", "script extend many")


class DataLoss(World):
    """Servers lose their keys, and clients have a quarantine and fences."""

    actions = Mixed.actions | faults.DATA_LOSS
    reaches = ("fences", "script raise", "script seed", "script guarded extend many")
    ttls_ms = (300, 1000)
    guarded = True
