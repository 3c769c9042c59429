"""Callers share clients, locks, blocks and drop-ins, and call every public method at random.

    python tests/tools/stress/run.py --time 300
    python tests/tools/stress/run.py --seed 17 --repeat --time 60

Each trial is a child process. Its seed chooses threads, asyncio or gevent; TCP, native TLS or the
TLS fallback; and how often clients close, finalizers run, connections break and handshakes stall.
A crash, a sanitizer's report, a hang, an undocumented exception, two holders or a repeat within
`min_hold` fail it. A seed does not fix the order in which threads run, so a failure may need
several repetitions.

It tests whichever build is importable. Preload libasan for one with REDLOCK_SANITIZE=address.
"""

import argparse
import contextlib
import itertools
import json
import logging
import os
import random
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[2]))

from gaps import gaps
from support.certs import Certs
from support.fakes import Net, Proxy
from support.tls_front import TlsFront
from trial import HANG_S, MAX_STRETCH, QUARANTINE, STYLES, TRANSPORTS, Trial

from redlock_fast import Redlock
from redlock_fast.testing import LocalMasters

PROGRAM = Path(__file__).with_name("program.py")
SANITIZED = "libasan" in os.environ.get("LD_PRELOAD", "")


def environment(trial, certs):
    return os.environ | {
        # Python's own allocator hides freed objects from the sanitizer. "debug" overwrites them.
        "PYTHONMALLOC": "malloc" if SANITIZED else "debug",
        "REDLOCK_TLS_FALLBACK": str(int(trial.transport == "fallback")),
        "SSL_CERT_FILE": certs.ca,  # loading the system's CAs would take most of a trial's time
        **({} if SANITIZED else {"PYTHONFAULTHANDLER": "1"}),
    }


def faults(proxies, trial):
    """Inject faults without end. Yields the seconds to wait before the next change."""
    draw = random.Random(trial.seed)
    while True:
        proxy = draw.choice(proxies)
        proxy.down.delay_ms = draw.choice((0, 0, 0, 1, 5))
        # Go by replies, not by time, or a client on a busy machine would do nothing but connect.
        enough = proxy.down.passed + draw.randrange(2 * trial.cut_bytes)
        while proxy.down.passed <= enough:
            yield 0.01
        fault = draw.random()
        if fault < 0.1:
            proxy.down.holding = True
        else:
            proxy.refusing = fault < 0.15
            proxy.reset()
        yield draw.uniform(0, 0.2) if fault < 0.15 else 0
        proxy.heal()


def run(trial, seconds, masters, certs):
    """Run a trial. Returns how often each member has returned, and the failure or ""."""
    with contextlib.ExitStack() as stack:
        net = stack.enter_context(contextlib.closing(Net()))
        out, err = (stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2))
        proxies = [
            Proxy(net, master)
            if trial.transport == "tcp"
            else TlsFront(net, master, certs, certs.server_context())
            for master in list(masters)[: trial.masters]
        ]
        command = [sys.executable, PROGRAM, str(trial.seed), str(seconds)]
        command += [proxy.url for proxy in proxies]
        child = subprocess.Popen(command, stdout=out, stderr=err, env=environment(trial, certs))
        stack.callback(child.wait)
        stack.callback(child.kill)
        # The child reports its own hang earlier, with the stacks of its threads.
        limit = time.monotonic() + MAX_STRETCH * seconds + 2 * HANG_S
        for pause in faults(proxies, trial):
            time.sleep(pause)
            if child.poll() is not None or time.monotonic() > limit:
                break
        out.seek(0)
        err.seek(0)
        errors = err.read()
        if child.returncode != 0 or errors:
            ending = "a hang" if child.returncode is None else f"status {child.returncode}"
            return {}, f"{errors}It ended with {ending}."
        return json.load(out), ""


def trials(options):
    """The trials of the seeds from the first one on, without those that the options exclude."""
    if options.repeat:
        return itertools.repeat(Trial.of(options.seed))
    return (
        trial
        for trial in map(Trial.of, itertools.count(options.seed))
        if trial.style in options.styles and trial.transport in options.transports
    )


def parse():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    # greenlet switches by copying the C stack, which AddressSanitizer reports as an error.
    styles = sorted(set(STYLES) - ({"gevent"} if SANITIZED else set()))
    add = parser.add_argument
    add("--time", type=float, default=60, help="start no trial after this many seconds")
    add("--trials", type=int, help="stop after this many trials")
    add("--each", type=float, default=3, help="the seconds of one trial")
    add("--seed", type=int, default=random.randrange(10**9), help="that of the first trial")
    add("--repeat", action="store_true", help="use that seed for every trial")
    add("--keep-going", action="store_true", help="do not stop at the first failure")
    add("--styles", nargs="+", choices=styles, default=styles)
    add("--transports", nargs="+", choices=TRANSPORTS, default=TRANSPORTS)
    add("--verbose", action="store_true", help="print each trial, and each member's count")
    return parser.parse_args()


def main():
    options = parse()
    logging.disable()  # enrolling logs the quarantine of new servers
    if missing := sorted(set(gaps())):
        return "\n".join(missing)
    print(f"first seed {options.seed}; {', '.join(options.styles)}", flush=True)
    returned, done, failed = Counter(), 0, 0
    with LocalMasters(3) as masters, tempfile.TemporaryDirectory() as folder:
        with Redlock(masters.urls, master_timeout=30_000, **QUARANTINE) as client:
            client.enroll()
        certs, end = Certs(Path(folder)), time.monotonic() + options.time
        for trial in itertools.islice(trials(options), options.trials):
            counts, failure = run(trial, options.each, masters, certs)
            returned.update(counts)
            done += 1
            if failure:
                failed += 1
                again = [sys.executable, sys.argv[0], "--seed", str(trial.seed), "--repeat"]
                print(f"FAILED {trial}\n{failure}")
                print(f"To repeat it: {shlex.join(again)} --each {options.each:g}", flush=True)
            elif options.verbose:
                print(f"{sum(counts.values())} calls: {trial}", flush=True)
            if time.monotonic() > end or (failed and not options.keep_going):
                break
    for member, count in sorted(returned.items()) if options.verbose else ():
        print(f"{count:9} {member}")
    print(f"{done} trials, {failed} failed; {returned.total()} calls of {len(returned)} members")
    return bool(failed or not returned)


if __name__ == "__main__":
    sys.exit(main())
