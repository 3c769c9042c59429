from typing import final

SELECTABLE: bool

@final
class Poller:
    fd: int
    timed: bool
    def __new__(cls) -> Poller: ...
