"""Compare another build of redlock_fast with the one that Python imports.

Each build runs in its own process. They take turns on the same five servers.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, replace
from json import dumps, loads
from pathlib import Path
from statistics import median

import redlock_fast
from bench.harness import aio
from bench.harness.clients import RedlockFast, WithBlock
from bench.harness.compare import Row, Run, interleave
from bench.harness.loads import Threads
from bench.harness.measure import Result
from bench.harness.section import EFFORTS, Effort
from bench.report.results import ROOT
from redlock_fast.testing import LocalMasters

ROWS = {
    "one thread": Row(RedlockFast),
    "with-block": Row(WithBlock),
    "8 threads": Row(RedlockFast, Threads(8)),
    "1 task": Row(aio.AsyncRedlockFast, aio.Tasks(1)),
    "100 tasks": Row(aio.AsyncRedlockFast, aio.Tasks(100)),
}
SOURCES = Path(redlock_fast.__file__).parents[1]


def serve(name: str, *urls: str) -> None:
    """Run in a worker: for each duration on stdin, measure `ROWS[name]` and print the result."""
    row = ROWS[name]
    with closing(row.client(urls, master_timeout=3000)) as client:
        for line in sys.stdin:
            print(dumps(asdict(row.load(client, float(line)))), flush=True)


@contextmanager
def worker(sources: Path, name: str, urls: Sequence[str]) -> Iterator[Run]:
    """Runs one load in a process that imports the package from `sources`."""
    program = "import sys; from bench.builds import serve; serve(*sys.argv[1:])"
    with subprocess.Popen(
        [sys.executable, "-c", program, name, *urls],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(sources.resolve())},
    ) as process:

        def run(seconds: float) -> Result:
            print(seconds, file=process.stdin, flush=True)
            if not (line := process.stdout.readline()):
                raise RuntimeError(f"{name}: the build in {sources} has failed")
            return Result(**loads(line))

        # Wait for the process to start, or that would slow the other build's first measurement.
        run(0.01)
        yield run


def ratios(other: Path, name: str, urls: Sequence[str], effort: Effort) -> list[float]:
    """The other build's rate divided by this one's, for each repetition of the measurement."""
    with worker(SOURCES, name, urls) as ours, worker(other, name, urls) as theirs:
        found = interleave({"this build": ours, "the other build": theirs}, effort)
    for build in found.results:
        found.expect_success(build)
    return found.ratio("the other build", "this build")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.builds", description=__doc__)
    parser.add_argument("sources", type=Path, help="the src folder of a tree that is built")
    other = parser.parse_args().sources
    if not (other / "redlock_fast" / "__init__.py").is_file():
        parser.error(f"{other} does not contain the package redlock_fast")
    print(f"Rate of {other} / rate of {SOURCES}: median (range)")
    with LocalMasters(5) as servers:
        for name in ROWS:
            found = ratios(other, name, servers.urls, replace(EFFORTS["full"], rounds=15))
            print(f"{name:12}{median(found):.2f} ({min(found):.2f} to {max(found):.2f})")


if __name__ == "__main__":
    main()
