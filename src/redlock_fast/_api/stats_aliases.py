"""Earlier names of the keys of `Redlock.stats()`, which programs and the exporters still read."""

from __future__ import annotations

from typing import Any, Final

# Maps each old name to the current key.
_OF_CLIENT: Final = {
    "handed_on": "handovers",
    "handed_on_ms": "handovers_total_ms",
    "told": "notified",
    "told_ms": "notified_total_ms",
}
_OF_MASTER: Final = {"owed": "in_flight", "debts": "pending_deletes"}


def add_aliases(stats: dict[str, Any]) -> dict[str, Any]:
    """Add each alias to a client's statistics, with the value of its key. Returns `stats`."""
    stats.update({alias: stats[key] for alias, key in _OF_CLIENT.items()})
    for row in stats["masters"]:
        row.update({alias: row[key] for alias, key in _OF_MASTER.items()})
    return stats
