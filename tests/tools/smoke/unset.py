"""Calls that only the wheel's stubs reject; see `UNSET` in _api/signatures.py, and usage.py."""
# pyright: strict, reportMissingModuleSource=false, reportUnnecessaryTypeIgnoreComment=true

from redlock_fast import Redlock
from redlock_fast import asyncio as aio


async def calls(client: Redlock, other: aio.Redlock) -> None:
    Redlock()  # type: ignore[call-arg]
    client.acquire("name")  # type: ignore[call-arg]
    client.acquire_many(["name"])  # type: ignore[call-arg]
    client.adopted_lock("name", "token")  # type: ignore[call-arg]
    client.lock("name", min_hold=None)  # type: ignore[call-arg]
    await other.acquire("name")  # type: ignore[call-arg]
