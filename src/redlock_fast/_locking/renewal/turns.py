"""The order of one lock's extensions (rule 7).

They are made one after the other. Else their commands could overtake each other, and a longer one
be believed that a shorter one has undone. The exception is a renewal that is late because the
holder's own extension is stuck in a blocked loop or hub: it goes ahead, and keeps that one's terms.

A turn is a `Wait`, which is notified when the extension before it is over.
"""

from __future__ import annotations

from redlock_fast._locking.hold import Hold
from redlock_fast._locking.plan import Plan, Wait
from redlock_fast._locking.session import Session


def take_turn(session: Session, holds: list[Hold], turn: Wait) -> Plan[None]:
    """Wait until earlier extensions of these locks are over. Otherwise as `queue_turn`."""
    queue_turn(session, holds, turn)
    for hold in holds:
        while not has_turn(hold, turn):
            yield turn


def queue_turn(session: Session, holds: list[Hold], turn: Wait) -> None:
    """Put a turn behind the earlier ones of these locks. `end_turn` must follow in any case.

    Raises:
        RuntimeError: a signal handler has interrupted one of those, in this very thread.
    """
    for turns in _turns_of(session, holds, turn):
        turns.append(turn)  # for all locks at once, so that two batches cannot wait for each other


def go_ahead(session: Session, holds: list[Hold], turn: Wait) -> None:
    """As `queue_turn`, but before the others."""
    for turns in _turns_of(session, holds, turn):
        turns.insert(0, turn)


def has_turn(hold: Hold, turn: Wait) -> bool:
    """Is no other extension of this lock ahead of the turn?"""
    turns = None if hold.expiry is None else hold.expiry.turns
    return not turns or turns[0] is turn


def end_turn(holds: list[Hold], turn: Wait) -> None:
    """Let the next extension of each lock go on."""
    for hold in holds:
        turns = None if hold.expiry is None else hold.expiry.turns
        if turns and turn in turns:
            turns.remove(turn)
            if turns:
                turns[0].notify()


def _turns_of(session: Session, holds: list[Hold], turn: Wait) -> list[list[Wait]]:
    turn.caller = session.driver.caller()
    queues: list[list[Wait]] = []
    for hold in holds:
        expiry = session.expiry_of(hold)
        if expiry.turns is None:
            empty: list[Wait] = []
            expiry.turns = empty if expiry.turns is None else expiry.turns
        for other in expiry.turns:
            if other.caller == turn.caller:
                raise RuntimeError("cannot extend a lock from within an extension of it")
        queues.append(expiry.turns)
    return queues
