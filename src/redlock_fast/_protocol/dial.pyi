from typing import final

from redlock_fast._config.masters import Place, Secret

@final
class Answer:
    done: bool
    places: tuple[Place, ...]
    host: str | None
    username: str | None
    password: Secret | None
    outcome: str
    cause: str
    def __new__(cls) -> Answer: ...

@final
class Dial:
    limit_ns: int
    address_limit_ns: int
    def __new__(cls, limit_ns: int, username: str | None, password: Secret | None) -> Dial: ...
