from typing import Self

from redlock_fast._protocol.fleet import Fleet

class Reactor:
    fleet: Fleet
    sends: int
    turns: int
    def __new__(cls, fleet: Fleet) -> Self: ...
