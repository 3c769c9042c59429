"""Store the results as one JSON file per section."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Self, get_args

from bench import scenarios
from bench.harness.section import Headline, Item

ROOT = Path(__file__).resolve().parents[2]
KINDS = {kind.__name__: kind for kind in get_args(Item)}


@dataclass
class Section:
    """The outcome of one scenario."""

    name: str
    environment: dict[str, str] = field(default_factory=dict)
    items: list[Item] = field(default_factory=list)
    error: str = ""
    unavailable: str = ""

    def save(self, folder: Path) -> None:
        items = [(type(item).__name__, asdict(item)) for item in self.items]
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{self.name}.json").write_text(json.dumps(vars(self) | {"items": items}) + "\n")

    @classmethod
    def load(cls, folder: Path, name: str) -> Self:
        data = json.loads((folder / f"{name}.json").read_text())
        return cls(**data | {"items": [KINDS[kind](**item) for kind, item in data["items"]]})


def headlines(sections: Sequence[Section]) -> list[Headline]:
    """The rows of the README's table and of the page's summary.

    Rows with five servers come first. A row's `servers` is blanked if it repeats the row above.
    """
    items = [item for section in sections for item in section.items if isinstance(item, Headline)]
    items.sort(key=lambda item: not item.servers.startswith("five"))
    later = (replace(b, servers="") if a.servers == b.servers else b for a, b in pairwise(items))
    return [*items[:1], *later]


def stored(folder: Path) -> list[Section]:
    """The published sections in `folder` that did not fail, in the order of the page."""
    names = [name for name in scenarios.published() if (folder / f"{name}.json").exists()]
    return [section for name in names if not (section := Section.load(folder, name)).error]
