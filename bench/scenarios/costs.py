"""Import time and memory

Measured in fresh interpreters. Memory is the process's private memory, including C buffers.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence

from bench.harness.section import Effort, Figure, Item
from redlock_fast.testing import LocalMasters

ORDER = None
CLIENTS = 40
LOCKS = 20_000
TTL = 600_000
LIMIT_S = 60.0

IMPORT = """
import time
start = time.process_time()
import redlock_fast
print((time.process_time() - start) * 1e3)
"""

PRIVATE = """
import gc, sys
import redlock_fast

def private():
    gc.collect()
    with open("/proc/self/smaps_rollup") as file:
        return sum(int(line.split()[1]) * 1024 for line in file if line.startswith("Private_"))

urls = sys.argv[1:]
def client():
    made = redlock_fast.Redlock(urls, master_timeout=2000)
    made.connect()
    made.release(made.acquire("warm", 10_000))
    return made

first = client()
"""

IDLE = f"""{PRIVATE}
before = private()
kept = [client() for _ in range({CLIENTS})]
print((private() - before) / {CLIENTS})
for one in kept:
    one.close()
first.close()
"""

HELD = f"""{PRIVATE}
names = [f"held:{{i:07d}}" for i in range({LOCKS})]
first.release_many(first.acquire_many(names[:1000], {TTL}))
before = private()
kept = first.acquire_many(names, {TTL})
assert all(kept)
print((private() - before) / {LOCKS})
first.release_many(kept)
first.close()
"""


def evaluate(code: str, args: Sequence[str] = ()) -> float:
    """Run `code` in a new interpreter, and return the number that it prints."""
    done = subprocess.run(
        [sys.executable, "-c", code, *args],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(done.stderr.strip()[-2000:])
    return float(done.stdout)


def run(effort: Effort) -> Iterator[Item]:
    yield Figure("CPU time of the import", [evaluate(IMPORT) for _ in range(effort.rounds)], "ms")
    with LocalMasters(5) as servers:
        yield Figure("Idle client, 5 servers", evaluate(IDLE, servers.urls) / 1024, "KiB")
        yield Figure("Held lock", evaluate(HELD, servers.urls), "bytes")
