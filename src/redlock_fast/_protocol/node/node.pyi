from collections import deque
from typing import Any, final

from redlock_fast._protocol.connection.connection import Connection
from redlock_fast._protocol.connection.dial import Locator
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.stats import NodeStats

@final
class Quarantine:
    def uncounted(self, by_ns: int) -> int: ...
    def ends_ns(self) -> int: ...
    def counted(self, bits: int) -> None: ...

@final
class NodeContext: ...

@final
class Health:
    retry_ns: int
    outcome: str
    cause: str

@final
class PendingDeletes:
    entries: deque[tuple[Round, int, int]]

@final
class Doubts: ...

@final
class Orphans: ...

@final
class SpareTimer: ...

@final
class Reporter: ...

class Node:
    index: int
    locator: Locator
    health: Health
    deletes: PendingDeletes
    counts: NodeStats
    connection: Connection | None
    spare: Connection | None
    def due_ns(self, spare: bool) -> int: ...
    def connect(self, spare: bool, now: int) -> Connection: ...
    @property
    def state(self) -> int: ...
    @property
    def suspect(self) -> bool: ...
    @property
    def in_flight(self) -> int: ...
    def stats(self) -> dict[str, Any]: ...
