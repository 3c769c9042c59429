from typing import Self

from redlock_fast._config.tls import TlsOptions

class TlsStream:
    open: bool
    def __new__(cls, options: TlsOptions, host: str | None = ...) -> Self: ...

def describe_failure(error: OSError) -> tuple[str, str, str]: ...
def fallback_reason(options: TlsOptions) -> str: ...
