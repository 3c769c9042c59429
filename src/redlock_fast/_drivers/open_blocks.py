"""How a closed client *lingers*: it renews the locks of its open blocks, and then disconnects."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from redlock_fast._drivers.connections import draining
from redlock_fast._locking.hold import Hold
from redlock_fast._locking.telemetry import log_lock
from redlock_fast._protocol.engine.engine import Engine
from redlock_fast._protocol.round.rules import NS_PER_MS

# How often a lingering client checks whether its last block has ended.
LINGER_STEP_NS: Final = 100 * NS_PER_MS
_BLOCK_IS_OPEN: Final = (
    "stays held and renewed: its client was closed while its with-block is still open. "
    "If the process ends first, its key stays until its ttl ends"
)


def log_open(blocks: list[Hold]) -> None:
    """Log the locks that outlast the close. `CancelledHolders` logs those of cancelled tasks."""
    for hold in filter(_is_renewed, blocks):
        reference = hold.view_ref
        holder = None if reference is None else reference()
        if holder is not None and holder._cancelled_task() is None:
            log_lock(hold.name, _BLOCK_IS_OPEN)


def any_renewed(blocks: list[Hold]) -> bool:
    """Return whether any of these locks is still renewed. Some that are not leave the list."""
    while blocks and not _is_renewed(blocks[-1]):
        blocks.pop()
    return bool(blocks)


def lingering(
    engine: Engine,
    callers: Callable[[], int],
    blocks: list[Hold],
    cannot_end: Callable[[], bool] = lambda: False,
) -> Iterator[int]:
    """Yield pauses in ns while any lock of `blocks` is renewed, and then as `draining` does.

    Args:
        cannot_end: whether the blocks can never end, because their event loop is closed.
    """
    while any_renewed(blocks) and not cannot_end():
        yield LINGER_STEP_NS
    yield from draining(engine, callers)


def _is_renewed(hold: Hold) -> bool:
    return hold.expiry is not None and hold.expiry.renewed
