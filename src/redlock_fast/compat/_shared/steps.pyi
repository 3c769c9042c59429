from collections.abc import Generator
from typing import Any, TypeAlias, TypeVar

__all__ = ["Steps", "run", "run_async"]

_T = TypeVar("_T")
Steps: TypeAlias = Generator[Any, Any, _T]

def run(steps: Steps[_T]) -> _T: ...
async def run_async(steps: Steps[_T]) -> _T: ...
