from collections.abc import Mapping
from typing import final

from redlock_fast._config.masters import Endpoint, MasterOptions, Place
from redlock_fast._protocol.connection.dial import Dial, Locator
from redlock_fast._protocol.connection.handshake import Handshake
from redlock_fast._protocol.connection.tls_stream import TlsStream

FOLLOWS: Mapping[int, tuple[int, ...]]

@final
class Framer: ...

@final
class Pipeline:
    combines: bool
    queued: int
    replied: int
    @property
    def in_flight(self) -> int: ...

@final
class Connection:
    index: int
    options: MasterOptions
    endpoint: Endpoint | None
    state: int
    outcome: str
    cause: str
    pipeline: Pipeline
    stream: TlsStream | None
    unsent: int
    blocked: bool
    suspect: bool
    @property
    def slow_ns(self) -> int: ...
    dial: Dial | None
    try_next: bool
    address: Place | None
    local: str
    handshake: Handshake
    def next_address(self, locator: Locator, now: int) -> Place | None: ...
    def connected(self, now: int) -> int: ...
    def take(self) -> bytes: ...
