from typing import Self, final

from redlock_fast._protocol.engine.engine import Engine

@final
class SocketSet:
    @property
    def fallback_masters(self) -> int: ...
    sends: int
    @property
    def fd(self) -> int: ...
    def peek(self, timeout_ns: int) -> bool: ...
    def wake(self) -> None: ...

@final
class Reactor:
    engine: Engine
    sockets: SocketSet
    runs: int
    def __new__(cls, engine: Engine) -> Self: ...
