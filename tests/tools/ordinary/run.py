"""Call the whole public API with ordinary arguments on healthy servers, with warnings as errors.

    python tests/tools/ordinary/run.py                      the quick cases
    python tests/tools/ordinary/run.py --long               also waits and holds of up to 70 s
    python tests/tools/ordinary/run.py --long --brief       the long cases, and a few quick ones
    python tests/tools/ordinary/run.py 'asyncio/*wait_lost*'

It tests whichever build is importable. A case is named api/scenario/call/style/state. Two more
results are "gaps", for members and parameters without cases, and "background", for errors outside
the calls. A case with a limit of a few seconds or less can miss it on a busy machine: it then runs
again alone, and is listed if it passes. Two holders, a hang, a warning or a built-in exception such
as TypeError fail a case without that second chance.
"""

import argparse
import contextlib
import faulthandler
import gc
import json
import logging
import re
import resource
import sys
import threading
import time
import traceback
import warnings
from pathlib import Path

sys.path.insert(1, str(Path(__file__).parents[2]))

import dropins  # noqa: F401 - these three register their scenarios
import extras  # noqa: F401
import native  # noqa: F401
from gaps import gaps
from generate import cases
from trial import LONG_HOLD_S, Stage, Trial

OK = "ok"
HANG_S = 30
REPETITIONS = 2


def one_line(error):
    text = " ".join(f"{type(error).__name__}: {error}".split())
    return re.sub(r"\b([0-9a-f]{6})[0-9a-f]{34}\b", r"\1...", text)


class Background(logging.Handler):
    """Collects the errors that no caller sees: those of threads, finalizers and the log."""

    def __init__(self):
        super().__init__(logging.WARNING)
        self.errors = set()
        logging.root.addHandler(self)
        sys.unraisablehook = threading.excepthook = self.hook

    def hook(self, raised):
        self.errors.add(one_line(raised.exc_value))

    def emit(self, record):
        text = " ".join(record.getMessage().split())
        if record.levelno >= logging.ERROR or record.exc_info:
            self.errors.add(text)


class Run(threading.Thread):
    def __init__(self, trial, verbose):
        super().__init__(daemon=True)
        self.trial, self.verbose = trial, verbose
        self.verdict, self.may_repeat = "it hangs", False
        self.end = time.monotonic() + HANG_S + LONG_HOLD_S * trial.case.long
        self.start()

    def run(self):
        try:
            self.trial.run()
            self.verdict = OK
        except BaseException as error:  # noqa: BLE001 - a cancellation is a failure too
            self.verdict = one_line(error)
            certain = type(error).__module__ == "builtins" or isinstance(error, Warning)
            self.may_repeat = self.trial.tight and not certain
            if self.verbose:
                traceback.print_exc()
        self.trial.idle.set()
        self.trial = None

    def wait(self):
        self.join(max(0, self.end - time.monotonic()))
        return self.verdict


def run_all(selected, stage, verbose):
    """Run the cases concurrently, and return their results by name.

    Each case starts when the previous one begins to wait, which avoids a burst of CPU load.
    """
    runs, results = {}, {}
    for name, case in selected.items():
        trial = Trial(case, stage, 0)
        runs[name] = Run(trial, verbose)
        trial.idle.wait(1)
    for run in runs.values():
        run.wait()
    for name, first in runs.items():
        run = first
        for attempt in range(1, REPETITIONS + 1):
            if run.may_repeat:
                run = Run(Trial(selected[name], stage, attempt), verbose)
                if run.wait() == OK:
                    print(f"passed only alone: {name}: {first.verdict}")
        results[name] = run.verdict
    return results


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("patterns", nargs="*", default=["*"], help="case names; * matches any text")
    parser.add_argument("--long", action="store_true", help="also run the long waits and holds")
    parser.add_argument("--brief", action="store_true", help="try only one value per parameter")
    parser.add_argument("--json", type=Path, help='write {name: "ok" or the failure} to this file')
    parser.add_argument("--verbose", action="store_true", help="print tracebacks")
    options = parser.parse_args()
    pattern = re.compile("|".join(map(re.escape, options.patterns)).replace(r"\*", ".*"))
    found = cases(options.long, options.brief)
    selected = {name: case for name, case in found.items() if pattern.fullmatch(name)}
    if not selected:
        parser.error("no case has such a name")

    faulthandler.enable()
    # Raise the limit on open files, because each case opens its own connections.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (10_240 if most < 0 else min(most, 65_536), most))
    results = {"gaps": "; ".join(sorted(set(gaps()))) or OK}
    gc.freeze()  # shortens the pauses of the collector
    warnings.simplefilter("error")
    background = Background()
    with contextlib.ExitStack() as stack:
        results |= run_all(selected, Stage(stack), options.verbose)
        gc.collect()
    results["background"] = "; ".join(sorted(background.errors)[:5]) or OK

    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")
    failed = {name: verdict for name, verdict in results.items() if verdict != OK}
    for name, verdict in failed.items():
        print(f"FAILED {name}: {verdict}")
    print(f"{len(results) - len(failed)} passed, {len(failed)} failed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
