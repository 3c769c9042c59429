"""Converts `NoQuorum` to the exceptions that redis-py would have raised."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

from redlock_fast._locking.causes import NO_FAILURES
from redlock_fast._protocol.wire import error_kind
from redlock_fast.errors import NoQuorum

__all__ = ["ClientErrors", "exceptions_of", "is_server_error", "redis_error", "redis_errors"]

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
    "CLUSTERDOWN": "ClusterDownError",
    "OOM": "OutOfMemoryError",
}


class ClientErrors(NoQuorum):
    """Too many of the user's own clients have raised; `errors` has their exceptions."""

    def __init__(self, errors: list[Exception]) -> None:
        # Show only the errors' types: a server's message may echo a token or a password.
        names = ", ".join(type(error).__name__ for error in errors)
        super().__init__(f"too few servers replied: {names}")
        self.errors = errors


def is_server_error(error: BaseException) -> bool:
    """Whether this is an error of redis-py or valkey-py."""
    return any(base.__name__ in ("RedisError", "ValkeyError") for base in type(error).__mro__)


def exceptions_of(client: object) -> ModuleType:
    """`valkey.exceptions` for a client of valkey-py or a proxy of one, else `redis.exceptions`."""
    valkey = any(base.__module__.startswith("valkey.") for base in client.__class__.__mro__)
    return import_module("valkey.exceptions" if valkey else "redis.exceptions")


def redis_errors(failure: NoQuorum, exceptions: ModuleType) -> list[Exception]:
    """One exception for each master that failed, with its address.

    Args:
        exceptions: `redis.exceptions`, or `valkey.exceptions`.
    """
    if isinstance(failure, ClientErrors):
        return failure.errors
    errors: list[Exception] = []
    for report in failure.reports:
        if report.outcome not in NO_FAILURES:
            kind = error_kind(report.cause) if report.outcome == "CONFIG" else report.outcome
            # Lower-case outcomes are connection failures; upper-case ones are Redis error codes.
            other = "ConnectionError" if kind.islower() else "ResponseError"
            error_type = getattr(exceptions, _NAMES.get(kind, other), exceptions.ResponseError)
            errors.append(error_type(str(report)))
    return errors


def redis_error(failure: NoQuorum, exceptions: ModuleType) -> Exception:
    """Return the exception for the first failed master, using the module `exceptions`."""
    for error in redis_errors(failure, exceptions):
        return error
    return exceptions.TimeoutError(str(failure))  # type: ignore[no-any-return]
