from collections.abc import Callable
from typing import NamedTuple, final

from redlock_fast._config.masters import MasterOptions
from redlock_fast._protocol.connection.dial import Dial

FIELDS: frozenset[bytes]
TEMPORARY_ERRORS: frozenset[str]
CONFIG_ERRORS: frozenset[str]

class Step(NamedTuple):
    name: str
    part: int
    words: Callable[[Handshake], tuple[bytes, ...] | None]
    answer: int
    optional: bool

STEPS: dict[int, Step]

@final
class Handshake:
    client_id: int | None
    run_id: str
    def __new__(
        cls, options: MasterOptions, dial: Dial, quarantine: tuple[bytes, bytes, bytes] | None
    ) -> Handshake: ...
