from collections.abc import Callable
from typing import TypeVar, final

_A = TypeVar("_A")
_T = TypeVar("_T")

def let_others_run(i: int) -> None: ...

@final
class ClientLock:
    def __new__(cls, forks_wait: bool) -> ClientLock: ...
    def call_lent(self, function: Callable[[_A], _T], argument: _A) -> _T: ...
