from typing import Any, final

from redlock_fast._io.wait_asyncio import Loop
from redlock_fast._locking.hold import Settings
from redlock_fast._locking.plan import Plan, T
from redlock_fast._locking.schedule import Renewals
from redlock_fast._locking.wait_queue import Lines
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round

@final
class Bell:
    def __call__(self, *args: object, **kwargs: object) -> None: ...

@final
class Driver(Loop):
    def __new__(
        cls, fleet: Fleet, settings: Settings, renewals: Renewals, lines: Lines
    ) -> Driver: ...
    async def drive(self, plan: Plan[T]) -> T: ...
    async def extend(
        self, held: list[Any], ttls: list[int], renewal: bool = ...
    ) -> tuple[list[bool | None], Round | None]: ...
    def send_off(self, round: Round) -> None: ...
    def due(self, due_ns: int) -> int: ...
