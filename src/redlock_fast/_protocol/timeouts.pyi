from typing import final

SLOW_MS: int
PATIENCE_MS: int
FIXED_CONNECT_MS: int

@final
class Timeouts:
    slow_ns: int
    connect_ns: int
    patience_ns: int
    step_ns: int
    per_step: bool
    per_round: bool
    has_connect_timeout: bool
    @staticmethod
    def fixed(reply_ms: int, connect_ms: int | None = ...) -> Timeouts: ...
    @staticmethod
    def adaptive(connect_ms: int | None = ..., patience_ms: int = ...) -> Timeouts: ...
    def for_each_round(self) -> Timeouts: ...
    @property
    def reply_ns(self) -> int: ...
