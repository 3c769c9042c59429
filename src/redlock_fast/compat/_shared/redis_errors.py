"""What redis-py would have raised where this library says `NoQuorum`."""

from __future__ import annotations

from types import ModuleType

from redlock_fast._protocol.wire import error_kind
from redlock_fast.errors import NoQuorum

__all__ = ["redis_error", "redis_errors"]

# Outcome words of masters that did not fail.
_NO_FAILURES = frozenset(
    {"granted", "taken", "ours", "foreign", "missing", "unasked", "unanswered"}
)
_NAMES = {
    "timeout": "TimeoutError",
    "suspect": "TimeoutError",
    "PROTO": "InvalidResponse",
    "MAXCLIENTS": "ConnectionError",
    "NOAUTH": "AuthenticationError",
    "WRONGPASS": "AuthenticationError",
    "NOPERM": "NoPermissionError",
    "LOADING": "BusyLoadingError",
    "READONLY": "ReadOnlyError",
    "OOM": "OutOfMemoryError",
}


def redis_errors(failure: NoQuorum, exceptions: ModuleType) -> list[Exception]:
    """One exception for each master that failed, with its address.

    Args:
        exceptions: `redis.exceptions`, or `valkey.exceptions`.
    """
    errors: list[Exception] = []
    for report in failure.reports:
        if report.outcome not in _NO_FAILURES:
            kind = error_kind(report.cause) if report.outcome == "CONFIG" else report.outcome
            # Words in lower case are about connections, kinds of errors are in upper case.
            other = "ConnectionError" if kind.islower() else "ResponseError"
            error_type = getattr(exceptions, _NAMES.get(kind, other), exceptions.ResponseError)
            errors.append(error_type(str(report)))
    return errors


def redis_error(failure: NoQuorum, exceptions: ModuleType) -> Exception:
    """One exception for all masters: the first one's that failed. Arguments: as above."""
    for error in redis_errors(failure, exceptions):
        return error
    return exceptions.TimeoutError(str(failure))  # type: ignore[no-any-return]
