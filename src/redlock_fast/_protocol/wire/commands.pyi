from typing import NamedTuple

from redlock_fast._protocol.scripts import Script

ACQUIRE: int
EXTEND: int
RELEASE: int
OWNED: int
LOCKED: int
PEEK: int
RAISE: int
SEED: int
RETOKEN: int
ADOPT: int
HOLDER: int
FINGERPRINT: int
COUNTER: int
NUMBER: int
JOIN: int
LEAVE: int
SHARE: int
SHARE_EXTEND: int
SHARE_LOOK: int
SHARE_RELEASE: int
SIGNAL: int
RENEW: int
ANNOUNCE: int

class Command(NamedTuple):
    name: str
    script: Script | None
    answers: dict[int | str | None, tuple[int, int]]
    guarded: Script | None = ...
    fenced: Script | None = ...
    combined: Script | None = ...
    guarded_combined: Script | None = ...
    creates: bool = ...
    extends: bool = ...
    undone_by: int = ...
    must_arrive: bool = ...
    numeric: bool = ...
    counter: bool = ...
    textual: bool = ...
    advisory: bool = ...

COMMANDS: dict[int, Command]
