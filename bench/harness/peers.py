"""The other Python lock libraries, grouped by the kinds of benchmark that they can run.

A row of the README's table is measured beside all libraries of one list, except the web service,
which names its own. glasslion's redlock is in none, because it cannot be installed beside
redlock-py: both packages are named `redlock`.
"""

from collections.abc import Iterable

from bench.harness import aio, clients
from bench.harness.section import Omitted

SEVERAL_SERVERS = (clients.RedlockPy, clients.Pottery, clients.Glide)
ONE_SERVER = (clients.Vcache, clients.RedisBlock, clients.PythonRedisLock, *SEVERAL_SERVERS)
WAITING_TASKS = (aio.AsyncVcache, aio.AsyncRedisLock, aio.AsyncPottery, aio.Aioredlock)
TASKS = (*WAITING_TASKS, aio.AsyncGlide)
"""The asyncio libraries for one server. Those in `WAITING_TASKS` can also wait for a held lock."""


def omitted(libraries: Iterable[type[clients.Contestant]]) -> list[Omitted]:
    """A note for each of these libraries that is not installed."""
    return [Omitted(library.missing) for library in libraries if library.missing]
