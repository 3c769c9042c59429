"""Redis 7.0 with TLS, for tests of faults that other versions do not have."""

import fcntl
import os
import shutil
from contextlib import suppress
from functools import cache

from tools.platforms.toolchains import conda
from tools.servers.run import FOLDER, SERVERS, version_of

from redlock_fast.testing import find_server


@cache
def redis_7_0():
    """Return the program from PATH. Otherwise download Debian's or conda-forge's into `build`."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / "redis-7.0.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # parallel tests would download into the same folder
        with suppress(OSError):  # another system, or apt has no package lists yet
            if version_of(program := SERVERS["redis-7.0"]()).startswith("7.0."):
                return str(program)
        if not shutil.which("micromamba"):
            raise OSError(
                "needs Redis 7.0, apt's package lists or micromamba; or set REDLOCK_SERVER"
            )
        prefix = conda("redis-7.0", "redis-server=7.0", package="redis-server")
        return str(prefix / "bin/redis-server")


def chosen_or_redis_7_0():
    """Return the program in `REDLOCK_SERVER`, which `make test-servers` sets, or else Redis 7.0."""
    return find_server() if os.environ.get("REDLOCK_SERVER") else redis_7_0()
