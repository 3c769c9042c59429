from typing import final

from redlock_fast._config.masters import Endpoint, MasterOptions, Place, Secret

@final
class LookupRequest:
    options: MasterOptions
    address: bool
    login: bool
    majority: bool
    is_repeat: bool
    is_disputed: bool
    reads_notices: bool
    endpoint: Endpoint | None
    hostname: str | None
    members: frozenset[bytes]
    healthy: tuple[tuple[Endpoint, str | None], ...]
    others: tuple[tuple[Endpoint, str | None], ...]
    timeout_ns: int
    expected: LookupResult | None
    primary: tuple[int, tuple[str, int]] | None
    turn: int

@final
class LookupResult:
    done: bool
    places: tuple[Place, ...]
    endpoint: Endpoint | None
    tls_names: tuple[str, ...]
    minority: bool
    username: str | None
    password: Secret | None
    login_lasts_ns: int
    epoch: int
    slots: tuple[tuple[int, int, Endpoint], ...]
    members: frozenset[bytes]
    hostnames: dict[Endpoint, str]
    notices: tuple[tuple[object, Endpoint | None, Endpoint | None], ...]
    outcome: str
    cause: str
    reason: str | None
    def __new__(cls) -> LookupResult: ...

@final
class View: ...

@final
class Dial:
    limit_ns: int
    address_limit_ns: int

@final
class Locator:
    endpoint: Endpoint | None
    lookup: LookupResult | None
    def needs_lookup(self, dial: Dial) -> bool: ...
    def set_lookup(self, result: LookupResult, now: int) -> int: ...
