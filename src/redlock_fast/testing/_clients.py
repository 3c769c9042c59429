"""Point an application's own client at test servers, and simulate the loss of its locks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from redlock_fast._api.arguments import Milliseconds, milliseconds, resource_key, wrong_class
from redlock_fast._api.client import BaseClient
from redlock_fast._api.lock import BaseLock
from redlock_fast._config.masters import MasterSpec, parse_masters
from redlock_fast._locking.hold import HELD
from redlock_fast._locking.telemetry import shown
from redlock_fast._platform.clock import now_ns
from redlock_fast._protocol.round.rules import NS_PER_MS
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast.client import Redlock

C = TypeVar("C", bound=BaseClient)


@contextmanager
def redirect(
    client: C, masters: MasterSpec | Sequence[MasterSpec], *, master_timeout: Milliseconds = 1000
) -> Iterator[C]:
    """Have a client, sync or asyncio, use other servers within a with-block.

    The object stays the same, so this also reaches functions decorated with `@client.lock`. Its
    connections and counters start afresh at both ends of the block. The application may close it
    within the block: that lasts until the end of the block.

    Args:
        masters: as for `Redlock`, such as `LocalMasters.urls`.
        master_timeout: replaces the client's own, because test machines are often busy.

    Raises:
        RuntimeError: the client holds a lock on its own servers.
    """
    if not isinstance(client, BaseClient):
        raise wrong_class("Redlock client", client)
    reply_ms = milliseconds("master_timeout", master_timeout, least=1)
    session = client._session_now()
    timeouts = Timeouts.fixed(reply_ms, session.engine.timeouts.connect_ns // NS_PER_MS)
    options = parse_masters(masters)
    for hold in list(session.queues.holds.values()):
        if hold.state is HELD and now_ns() < hold.deadline_ns:
            raise RuntimeError(f"cannot redirect a client that holds lock {shown(hold.name)}")
    closed = session.closed
    _disconnect(client)
    own = client._retarget(options, timeouts, False)
    try:
        yield client
    finally:
        _disconnect(client)
        client._retarget(*own, closed)


def _disconnect(client: Any) -> None:
    session = client._session_now()
    for hold in list(session.queues.holds.values()):
        session.begin_detach(hold)  # or a late release would go to the other servers
    if isinstance(client, Redlock):
        Redlock.close(client)
    else:
        client._driver.abandon(session)


def lose(target: BaseLock | BaseClient, resource: str | bytes | None = None) -> None:
    """Simulate the immediate loss of a lock: `lose(lock)`, or `lose(client, resource)`.

    The effects are those of a real loss with the reason "foreign": `lock.lost` is true, `on_lost`
    is called, a with-block raises `LockLost`, and the keys are deleted in the background. Under
    asyncio, call this in the client's event loop.

    Args:
        resource: the name of a lock that the client has from `acquire` or `lock`.

    Raises:
        ValueError: the lock is not held.
    """
    if isinstance(target, BaseLock) and resource is None:
        hold = target._hold if target._is_open() else None
        resource = target.resource
    elif isinstance(target, BaseClient) and resource is not None:
        hold = target._session_now().queues.holds.get(resource_key(resource, target._prefix))
    else:
        raise TypeError(
            "expected a Lock, or a Redlock client and a resource, "
            "from redlock_fast or redlock_fast.asyncio"
        )
    if hold is None or hold.state is not HELD:
        raise ValueError(f"lock {shown(resource)} is not held")
    target._session.lose(hold, "foreign")
    target._session.driver.catch_up()
