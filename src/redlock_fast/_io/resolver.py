"""What must be known before a connection is opened, and may take long to learn.

Given a master's settings, `ask` returns an `Answer` at once. A daemon thread fills it in: with the
addresses of a host name, with the place of a master that may move, with the credentials of a
provider (which is code of the user's). It is asked once per connection, and wakes the driver, which
reads the answer in its next turn.

Never: waits, keeps an answer for the next connection (that is the system's resolver's business),
holds the process up when it ends, has more than `MAX_THREADS` threads.

Compiled, so that `ask` is not interrupted half way: neither by a signal handler, nor by a thread.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from redlock_fast._config.masters import MasterOptions, Secret
from redlock_fast._platform.pool import Workers
from redlock_fast._protocol.dial import Answer

# Threads of a process; a look-up that hangs keeps one for as long as the system's resolver tries.
MAX_THREADS = 8
# Addresses of one name that are tried.
MAX_PLACES = 8

_workers = Workers(MAX_THREADS)


def ask(options: MasterOptions, wake: Callable[[], Any]) -> Answer:
    """Have a master's name looked up, and its credentials asked for; returns at once.

    Parameters:
        wake: a weak reference to the object that is to be told; its `wake` is called, in another
            thread, when the answer is `done`.
    """
    answer = Answer()
    try:
        _workers.submit(partial(_reply, answer, options, wake))
    except RuntimeError as error:
        answer.outcome, answer.cause = "unresolved", f"cannot be looked up: {error}"
        answer.done = True
    return answer


def _reply(answer: Answer, options: MasterOptions, wake: Callable[[], Any]) -> None:
    try:
        _find_out(answer, options)
    finally:
        answer.done = True
        asker = wake()
        if asker is not None:
            asker.wake()


def _find_out(answer: Answer, options: MasterOptions) -> None:
    answer.places = options.places
    host, port = options.host, options.port
    if options.locate is not None:
        try:
            host, port = options.locate()
            answer.host = host
        except BaseException as error:  # noqa: BLE001 - another library's code
            # What it says may hold a secret.
            answer.outcome = "unresolved"
            answer.cause = f"where it is cannot be found out: {type(error).__name__}"
            return
    try:
        if host is not None:
            answer.places = _places(host, port)
    except BaseException as error:  # noqa: BLE001 - programs replace it
        answer.outcome = "unresolved"
        answer.cause = f"host name {host} cannot be looked up: {_why(error)}"
        return
    if options.credential_provider is None:
        return
    try:
        answer.username, answer.password = _credentials(options.credential_provider)
    except BaseException as error:  # noqa: BLE001 - the user's code, in a thread of ours
        # What it says may hold a secret.
        answer.outcome = "CONFIG"
        answer.cause = f"the credential provider failed: {type(error).__name__}"


def _places(host: str, port: int) -> tuple[Any, ...]:
    found = socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM)
    places = dict.fromkeys(
        (row[0], row[4]) for row in found if row[0] in (socket.AF_INET, socket.AF_INET6)
    )
    if not places:
        raise OSError(0, "it has no IPv4 or IPv6 address")
    return tuple(places)[:MAX_PLACES]


def _credentials(provider: Any) -> tuple[str | None, Secret]:
    """What redis-py's providers return: (password,) or (user name, password)."""
    given = provider.get_credentials()
    username, password = given if len(given) == 2 else (None, *given)
    if isinstance(password, str):
        password = password.encode()
    if isinstance(username, bytes):
        username = username.decode()
    if username is not None and not isinstance(username, str):
        raise TypeError("the user name is no str")
    return username or None, Secret(password)


def _why(error: BaseException) -> str:
    return (isinstance(error, OSError) and error.strerror) or str(error) or type(error).__name__
