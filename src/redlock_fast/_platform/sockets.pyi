from typing import final

@final
class Poller:
    fd: int
    timed: bool
    def __new__(cls) -> Poller: ...
