"""Helpers shared by the tests of the engine."""

from support.world import MS, OK, RELEASE, T0, receive, set_round, take, verbs

from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.round import Round


def release_round(n: int, asked: int = 0xFFFFFFFF) -> Round:
    return Round(RELEASE, n, [b"k"], [b"t"], -1, asked)


def words(round: Round) -> list[str | None]:
    return [word for word, _, _ in round.outcomes()]


def sent(engine: Engine) -> list[list[str]]:
    """Remove the commands queued for each master, and return their names."""
    return [verbs(take(engine, i)) for i in range(engine.n)]


def make_suspect(engine: Engine, i: int, now: int = T0) -> Round:
    """Leave a SET to master `i` unanswered for the 50 ms before `now`, and return its round.

    The overdue reply makes the master "suspect": it is sent no new SET until it replies.
    """
    round = set_round(engine.n, b"old", b"old")
    engine.start(round, now - 50 * MS)
    for other in range(engine.n):
        if other != i:
            receive(engine, other, OK, now - 50 * MS)
    engine.tick(now)
    engine.finish(round)
    assert engine.topology.nodes[i].suspect
    for other in range(engine.n):
        take(engine, other)
    return round
