"""The other Python libraries, by the loads that they can run.

A row of the README's table comes from a run with one whole list. glasslion's redlock is in none,
because it cannot be installed beside redlock-py: both packages are named `redlock`.
"""

from bench.harness import aio, clients

SEVERAL_SERVERS = (clients.RedlockPy, clients.Pottery, clients.Glide)
ONE_SERVER = (clients.Vcache, clients.RedisBlock, clients.PythonRedisLock, *SEVERAL_SERVERS)
WAITING_TASKS = (aio.AsyncVcache, aio.AsyncRedisLock, aio.AsyncPottery, aio.Aioredlock)
TASKS = (*WAITING_TASKS, aio.AsyncGlide)
"""On one server. The minimal lock on valkey-glide cannot wait for a held name."""
