"""Run the simulator on many seeds (`make simulate`), or replay one seed.

    python tests/simulation/run.py --steps 10000000     # all scenarios, from a random seed
    python tests/simulation/run.py --first 200          # all scenarios, from this seed
    python tests/simulation/run.py Mixed --seed 17      # replay one run, and print its events

A search uses all cores. A failing run is reduced to the actions that cause the failure, and
printed. The exit status is 1 if any run fails, or if a rare event is too frequent over all runs.
"""

import argparse
import itertools
import logging
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random, randrange
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from support.world import MS

from redlock_fast._platform.step_log import divert
from simulation import scenarios
from simulation.scheduler import Broken

SCENARIOS = scenarios.find()


class Action(NamedTuple):
    """One step of a run: wait `pause_ns`, then call `function` with a `Random(seed)`."""

    pause_ns: int
    function: Callable
    seed: int


def script(scenario, seed):
    """Generate the actions of a run.

    Their weights vary with the seed, because some actions mask the bugs that others expose.
    """
    random = Random(f"script {seed}")
    weights = [weight * random.choice([0.1, 1, 1, 2]) for weight in scenario.actions.values()]
    return [
        Action(random.choice(scenario.pauses_ms) * MS, function, random.randrange(2**32))
        for function in random.choices(list(scenario.actions), weights, k=scenario.length)
    ]


def play(scenario, seed, actions=None, **settings):
    """Run a scenario to its end, and return its world. Raises `Broken`."""
    world = scenario(seed, **settings)
    try:
        for action in script(scenario, seed) if actions is None else actions:
            world.run(action.pause_ns)
            action.function(world, Random(action.seed))
        world.finish()
    finally:
        world.note("the end")
        divert(None)
        for client in world.clients:
            client.close()
    return world


def failure(scenario, seed, actions=None, **settings):
    """Run a scenario, and return its failure message, or "" if it passes."""
    try:
        play(scenario, seed, actions, **settings)
    except Broken as error:
        return str(error)
    except Exception:  # noqa: BLE001 - a bug may raise any exception
        return traceback.format_exc()
    return ""


def shrink(scenario, seed):
    """Return a run's actions, reduced to those that are needed to reproduce its failure."""
    actions = script(scenario, seed)
    why = failure(scenario, seed)
    size = len(actions) // 2 if why else 0
    while size:
        at = 0
        while at < len(actions):
            fewer = actions[:at] + actions[at + size :]
            if failure(scenario, seed, fewer) == why:
                actions = fewer
            else:
                at += size
        size //= 2
    return actions


def report(scenario, seed, verbose=False):
    """Return a run's result and its event log, after shrinking the run if it fails."""
    story = []
    why = failure(scenario, seed, shrink(scenario, seed), story=story, verbose=verbose)
    return "\n".join([f"{scenario.__name__} --seed {seed}: {why or 'passed'}", *story])


def trial(job):
    """Run a (seed, scenario name) job. Return the job and its counts, which are None on failure."""
    seed, name = job
    try:
        return job, play(SCENARIOS[name], seed).counts
    except Exception:  # noqa: BLE001 - `failure` reruns the seed to report the error
        return job, None


def search(names, first, steps, processes, most_failures):
    """Run seeds until `steps` or `most_failures` is reached. Return the counts and failed jobs."""
    total, failed = Counter(), []
    jobs = ((seed, name) for seed in itertools.count(first) for name in names)
    with multiprocessing.Pool(processes, logging.disable) as pool:
        for job, counts in pool.imap(trial, jobs):
            total.update(counts, runs=1)
            if counts is None:
                failed.append(job)
            if sys.stderr.isatty():
                print(f"{total['steps'] / steps:4.0%}", end="\r", file=sys.stderr)
            if total["steps"] >= steps or len(failed) >= most_failures:
                break
    return total, failed


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS))
    parser.add_argument("--steps", type=int, default=10_000_000)
    parser.add_argument("--first", type=int, default=randrange(10**9), metavar="SEED")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--failures", type=int, default=3, help="stop after this many failed runs")
    parser.add_argument("--brief", action="store_true", help="print one line for each failure")
    parser.add_argument("--verbose", action="store_true", help="also print each command and step")
    args = parser.parse_args()
    names = args.names or list(SCENARIOS)
    if unknown := set(names) - set(SCENARIOS):
        parser.error(f"no such scenario: {', '.join(unknown)}")
    logging.disable()
    if args.seed is not None:
        for name in names:
            print(report(SCENARIOS[name], args.seed, args.verbose))
        return int(any(failure(SCENARIOS[name], args.seed) for name in names))
    print(f"first seed {args.first}", flush=True)
    began = time.monotonic()
    total, failed = search(names, args.first, args.steps, args.processes, args.failures)
    counts = [f"{total[name]:,} {name}" for name in ("runs", "steps", "faults", "locks", "fences")]
    print(f"{', '.join(counts)}, {time.monotonic() - began:.0f} s; {len(failed)} failed")
    for seed, name in failed:
        if args.brief:
            print(f"{name} --seed {seed}: {failure(SCENARIOS[name], seed).splitlines()[-1]}")
        else:
            print(report(SCENARIOS[name], seed, args.verbose))
    excesses = [why for name in names if (why := SCENARIOS[name].judge_totals(total))]
    for why in excesses:
        print(f"over all runs: {why}")
    return int(bool(failed or excesses))


if __name__ == "__main__":
    sys.exit(main())
