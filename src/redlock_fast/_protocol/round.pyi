from typing import NoReturn, final

@final
class Round:
    command: int
    creates: bool
    split_is_no: bool
    must_arrive: bool
    master_count: int
    item_count: int
    ttl_ms: int
    ttls: list[int] | None
    @property
    def keys(self) -> list[bytes]: ...
    @property
    def tokens(self) -> list[bytes]: ...
    requested_at: int
    started_at: int
    next_check_at: int
    give_up_at: int
    lock_expires_at: int
    wait_ns: int
    patience_ns: int
    recurs: bool
    timer_started_at: int
    @property
    def cut_short(self) -> bool: ...
    @property
    def outage(self) -> bool: ...
    interrupted: bool
    awaits_quorum: bool
    ended: bool
    wanted: bool
    min_fence: int
    counts: list[dict[int, int]]
    texts: dict[int, bytes]
    lasts_ms: int
    process: int
    asked: int
    unready_mask: int
    closed: int
    withdrawn: bool
    deleted: int
    absent: int
    unheard: int
    def __init__(
        self,
        command: int,
        n: int,
        keys: list[bytes],
        tokens: list[bytes],
        ttl_ms: int = ...,
        asked: int = ...,
    ) -> None: ...
    def key_of(self, item: int) -> bytes: ...
    def token_of(self, item: int) -> bytes: ...
    def verdict(self, item: int = ...) -> int: ...
    def lacks_quorum(self) -> bool: ...
    def pending(self, item: int = ...) -> bool: ...
    def verdicts(self) -> bytes: ...
    def needs_delete(self, item: int) -> bool: ...
    def reached(self, item: int = ...) -> int: ...
    def granted(self, item: int, by_ns: int) -> int: ...
    def refused(self, item: int = ...) -> int: ...
    def votes(self, item: int = ...) -> tuple[int, int, int]: ...
    def outcomes(self) -> list[tuple[str | None, str, float | None]]: ...
    def __reduce__(self) -> NoReturn: ...

def new_round(
    command: int, n: int, keys: list[bytes], tokens: list[bytes], ttl_ms: int, asked: int
) -> Round: ...
def single_round(
    command: int, n: int, key: bytes, token: bytes, ttl_ms: int, asked: int
) -> Round: ...
