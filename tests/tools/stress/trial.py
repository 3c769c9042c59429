"""The settings of one trial, which all follow from its seed."""

import random
from dataclasses import dataclass

STYLES = "threads", "asyncio", "gevent", "threads"  # threads have the most interleavings
TRANSPORTS = "tcp", "tls", "fallback"
QUARANTINE = {"quarantine": True, "max_ttl": 60_000}
MAX_STRETCH = 4
HANG_S = 60  # no call waits for more than a few seconds, even on a busy machine


@dataclass(frozen=True)
class Trial:
    """Each trial has its own mix, because a race can need one call often and another one never.

    Attributes:
        clients: how many clients the callers share.
        slots: how many objects of each other class they share.
        refill: the share of calls that are `acquire` while no lock is shared.
        focus: the share of the methods that are called often.
        drop_ins: the share of calls that go to the drop-ins.
        closing: the weight of calls that close or replace a client; other calls have about 1.
        stall_s: the longest stall of a step of a TLS handshake, or of an event loop.
        cut_bytes: the mean number of bytes that a server sends between two faults.
        finalizers: the share of steps that leave garbage whose finalizer uses the library.
        interrupts: signal handlers make calls; with asyncio and gevent, calls are cancelled.
        computes: a thread competes for the GIL.
    """

    seed: int
    style: str
    transport: str
    masters: int
    callers: int
    clients: int
    slots: int
    refill: float
    focus: float
    drop_ins: float
    closing: float
    stall_s: float
    cut_bytes: int
    finalizers: float
    switch_s: float
    interrupts: bool
    computes: bool
    quarantine: bool

    @classmethod
    def of(cls, seed):
        pick = random.Random(seed).choice
        return cls(
            seed,
            style=STYLES[seed // len(TRANSPORTS) % len(STYLES)],
            transport=TRANSPORTS[seed % len(TRANSPORTS)],
            masters=pick((1, 1, 3)),
            callers=pick((2, 4, 16)),
            clients=pick((1, 1, 2)),
            slots=pick((1, 8, 24)),
            refill=pick((0, 0.5, 0.9)),
            focus=pick((0.3, 0.6, 1)),
            drop_ins=pick((0, 0, 0.2, 0.8)),
            closing=pick((0, 0, 0.02, 0.3, 2)),
            stall_s=pick((0.005, 0.03, 0.1)),
            cut_bytes=pick((100, 400, 2000)),
            finalizers=pick((0, 0.01, 0.1)),
            switch_s=pick((1e-6, 1e-6, 1e-4, 5e-3)),
            interrupts=pick((False, True)),
            computes=pick((False, False, False, True)),
            quarantine=pick((False, False, True)),
        )
