from collections.abc import Callable, Mapping
from typing import NamedTuple, final

from redlock_fast._config.masters import MasterOptions, Place
from redlock_fast._protocol.dial import Dial
from redlock_fast._protocol.tls_stream import TlsStream
from redlock_fast._protocol.wire import Replies

FOLLOWS: Mapping[int, tuple[int, ...]]
PASSING: frozenset[str]
CONFIG: frozenset[str]

class Step(NamedTuple):
    name: str
    part: int
    words: Callable[[Connection], tuple[bytes, ...] | None]
    answer: int
    optional: bool

STEPS: tuple[Step, ...]

@final
class Connection:
    index: int
    options: MasterOptions
    state: int
    suspect: bool
    unsent: int
    blocked: bool
    stream: TlsStream | None
    dial: Dial | None
    address: Place | None
    try_next: bool
    client_id: int | None
    run_id: str
    local: str
    last_state: int
    outcome: str
    cause: str
    def __new__(
        cls,
        index: int,
        options: MasterOptions,
        replies: Replies,
        dial: Dial,
        life: int,
        master_timeout_ns: int,
        quarantine: tuple[bytes, bytes, bytes] | None,
    ) -> Connection: ...
    def connected(self, now: int) -> int: ...
    def take(self) -> bytes: ...
    @property
    def in_flight(self) -> int: ...
