"""Runs of the simulator: `make simulate`, or one seed again.

    python tests/simulation/run.py --steps 10000000     # on all cores, with progress
    python tests/simulation/run.py --seed 17            # once more, and its story

A seed that fails is made as short as it gets, and told. Exit status 1 if any does.
"""

from __future__ import annotations

import argparse
import collections
import json
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from support.world import MS, acquire

from redlock_fast._locking import plan
from redlock_fast._protocol.scripts import COUNT_KEY, RUN_KEY
from simulation import simulator
from simulation.simulator import KEYS, Action, Broken, Client, World

ACTIONS = 60  # of one run
WEIGHTS = {
    "acquire": 12,
    "acquire many": 3,
    "extend": 4,
    "release": 7,
    "look": 3,
    "take turns": 4,
    "cancel": 2,
    "stop": 2,
    "keep python away": 3,
    "cut": 2,
    "lose": 3,
    "break off": 2,
    "slow down": 3,
    "hang": 2,
    "restart": 2,
    "go down": 2,
    "forget keys": 2,
    "save keys": 1,
    "forget scripts": 1,
    "answer": 2,
}
FAULTS = [*WEIGHTS][6:]


def script(seed: int) -> list[Action]:
    """What happens in the run of this seed."""
    random = Random(seed)
    pauses = [0, 0, MS, 5 * MS, 60 * MS, 300 * MS]
    kinds, weights = list(WEIGHTS), list(WEIGHTS.values())
    return [
        Action(random.choice(pauses), random.choices(kinds, weights)[0], random.randrange(2**32))
        for _ in range(ACTIONS)
    ]


def perform(world: World, action: Action) -> None:
    """Let one thing happen."""
    random = Random(action.seed)
    client = random.choice(world.clients)
    server = random.choice(world.servers)
    what = action.what
    world.faults += what in FAULTS
    world.tell(f"{client.name}, master {server.index}: {what}")
    if what in ("acquire", "acquire many", "extend", "release", "look", "cancel", "take turns"):
        if not client.stopped and not client.away:
            use(client, what, random)
            client.turn()
    elif what == "stop":  # of the process, for longer than a ttl, maybe
        client.stopped = True
        world.later(random.choice([50, 400, 1500]) * MS, lambda: wake(client))
    elif what == "keep python away":
        client.away = True
        world.later(random.choice([50, 400, 1500, 4000, 9000]) * MS, lambda: wake(client))
    elif what == "cut":
        for link in [link for link in server.links if link.client is client]:
            server.close(link)
    elif what == "lose":  # half-open: one side hears nothing of the other any more
        for link in client.links.values():
            link.lossy = link.lossy or link.server is server
    elif (
        what == "break off"
    ):  # something in between tells the client alone, and sends on what it has
        for link in [link for link in client.links.values() if link.server is server]:
            client.hear_end(link)
    elif what == "slow down":  # one connection, while the next one is as fast as ever
        for link in client.links.values():
            if link.server is server:
                link.slow_ns = random.choice([30, 100, 700]) * MS
    elif what == "hang":
        server.stopped = True
        world.later(random.choice([20, 80, 700]) * MS, lambda: resume(world, server))
    elif what == "restart":
        server.restart()
    elif what == "go down":
        server.up = False
        server.restart()
        world.later(random.choice([30, 500]) * MS, lambda: setattr(server, "up", True))
    elif what == "forget keys" and world.forgets:  # by FLUSHALL, or a restart
        how = random.choice(["flush", "restart", "old snapshot"])
        server.forget(server.snapshot if how == "old snapshot" else {})
        if how != "flush":
            server.restart()
    elif what == "save keys":
        server.snapshot = dict(server.keys)
    elif what == "forget scripts":
        server.known.clear()
    elif what == "answer":
        said = random.choice([b"-OOM x\r\n", b"-LOADING x\r\n", b"-READONLY x\r\n", b"+PONG\r\n"])
        server.answers = {random.choice(["SET", "script"]): said}
        world.later(random.choice([5, 100]) * MS, server.answers.clear)


def use(client: Client, what: str, random: Random) -> None:
    """A call of the library."""
    fleet, settings = client.fleet, client.settings
    free = [hold for hold in client.held if id(hold) not in client.extending]
    ttl_ms = random.choice(client.world.ttls_ms)
    renew = random.random() < 0.5
    look: Any
    if what == "acquire":
        wait_ns = random.choice([0, None, 99 * MS, 2000 * MS])
        steps, look = asked(client, random.choice(KEYS), ttl_ms, wait_ns, random)
        client.enter(steps, lambda result: client.grant(look([result[0]]), renew))
    elif what == "take turns":  # of callers that hold the lock for a moment each
        key, ttl_ms = random.choice(KEYS), random.choice([300, client.world.ttls_ms[-1]])
        for _ in range(random.randint(2, 6)):
            wait_ns = random.choice([3000 * MS, plan.FOREVER])
            turn, look = asked(client, key, ttl_ms, wait_ns, random)
            pause_ns = random.choice([0, MS, 20 * MS])
            client.enter(turn, partial(take_turn, client, pause_ns, look), wait_ns == plan.FOREVER)
    elif what == "acquire many":
        keys = [*KEYS, *(b"%d" % j for j in range(random.choice([0, 0, 0, 3, 3, 300])))]
        look = list
        acquire_many: Any = plan.acquire_many
        if client.world.guarded and random.random() < 0.5:
            look = partial(client.look_at_fences, dict(client.world.highest))
            acquire_many = client.fences.acquire_many
        many = acquire_many(fleet, settings, keys, ttl_ms, 0)
        client.enter(many, lambda holds: client.grant(look(holds), renew))
    elif what == "extend" and free:
        hold = random.choice(free)
        client.world.tell(f"{client.name} extends {hold.key.decode()} to {ttl_ms} ms")
        client.enter(client.extend([hold], [ttl_ms]), lambda _: None)
    elif what == "release" and free:
        client.drop(random.choice(free))
    elif what == "look" and client.held:
        client.look(random.choice(client.held))
    elif what == "cancel" and client.callers:
        client.cancel(random.choice(client.callers))


def asked(client: Client, key: bytes, ttl_ms: int, wait_ns: int | None, random: Random) -> Any:
    """A call that acquires a lock, maybe with a fence; and what looks at the lock."""
    parts = client.fleet, client.settings, key, ttl_ms, wait_ns, client._lines
    # (If all masters have lost their counts, a caller may wait for a fence for ever.)
    fenced = client.world.guarded and (wait_ns != plan.FOREVER or client.world.quarantine[2])
    if not fenced or random.random() < 0.5:
        return acquire(*parts), list
    look = partial(client.look_at_fences, dict(client.world.highest))
    return acquire(*parts, client.fences), look


def take_turn(client: Client, pause_ns: int, look: Any, result: tuple[Any, Any]) -> None:
    """A caller has got the lock, or not: it releases it soon."""
    hold = result[0]
    client.grant(look([hold]), renew=False)

    def end() -> None:
        if hold in client.held:
            client.drop(hold)

    if hold is not None:
        client.enter(pause_and(pause_ns, end), lambda _: None)


def pause_and(pause_ns: int, what: Callable[[], None]) -> Any:
    """A call that does something after a pause of its client's."""
    yield pause_ns
    what()


def wake(client: Client) -> None:
    """It goes on, and asks what it still holds."""
    client.stopped = client.away = False
    client.turn()
    for hold in client.held:
        client.look(hold)


def resume(world: World, server: object) -> None:
    for each in world.servers:
        if each is server:
            each.stopped = False
            for link in list(each.links):
                each.read(link)


def play(seed: int, actions: Sequence[Action], story: bool = False, guarded: bool = True) -> World:
    """Run it to its end. Raises `Broken`.

    Args:
        guarded: False: without the quarantine of servers that lose their keys.
    """
    world = World(seed, guarded)
    if story:
        world.story = []
    for action in actions:
        world.run(action.pause_ns)
        perform(world, action)
    world.run(10_000 * MS)
    for client in world.clients:
        if sum(not caller.endless for caller in client.callers) > client.renewing:
            world.fail(f"a call of {client.name} does not end")
    for client in world.clients:  # (A connection may be too slow for any answer to count.)
        for link in client.links.values():
            link.slow_ns = 0
    for _ in range(5):
        for client in world.clients:
            for hold in list(client.held):
                client.drop(hold)
            client.turn()
        world.run(2000 * MS)
    for client in world.clients:
        if client.callers or client.fleet.has_deletes():
            world.fail(f"{client.name} does not come to rest, or waits for a lock that is free")
    for server in world.servers if world.kills else []:  # else a late SET may have planted one
        now = server.clock.read(world.now)
        keys = [key for key in server.keys if key not in (RUN_KEY, COUNT_KEY)]
        ours = [key for key in keys if server.get(key, now)]
        if ours:
            world.fail(f"master {server.index} still has {ours[0].decode()}")
    return world


def breach(seed: int, actions: Sequence[Action]) -> str:
    """What fails in this run; nothing: ""."""
    try:
        play(seed, actions)
    except Broken as found:
        return str(found)
    return ""


def shrunk(seed: int, actions: list[Action]) -> list[Action]:
    """The same without all that the failure does not need."""
    size = len(actions) // 2
    while size:
        at = 0
        while at < len(actions):
            fewer = actions[:at] + actions[at + size :]
            if breach(seed, fewer):
                actions = fewer
            else:
                at += size
        size //= 2
    return actions


def told(seed: int) -> str:
    """The story of a failing seed."""
    actions = shrunk(seed, script(seed))
    why = breach(seed, actions)
    lines = [f"seed {seed}: {why}" if why else f"seed {seed}: all is well"]
    world = World(seed)
    world.story = lines
    try:
        for action in actions:
            world.run(action.pause_ns)
            perform(world, action)
        world.run(12_000 * MS)
    except Broken:
        pass
    return "\n".join(lines)


def trial(seed: int) -> tuple[int, dict[str, int], str]:
    """(seed, what was counted, what failed) of a run."""
    try:
        world = play(seed, script(seed))
    except Broken as found:
        return seed, {}, str(found)
    except Exception as error:  # noqa: BLE001 - a bug may show in any way
        return seed, {}, repr(error)
    counted = {name: getattr(world, name) for name in ("steps", "faults", "grants", "fenced")}
    return seed, counted, ""


def main() -> int:
    """Run seeds until there were enough steps."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=10_000_000)
    parser.add_argument("--first", type=int, default=0, metavar="SEED")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--forgetful", action="store_true", help="all servers may lose their keys")
    parser.add_argument("--first-breach", action="store_true", help="stop there, and print JSON")
    args = parser.parse_args()
    logging.disable()
    simulator.FORGETFUL = 1 if args.forgetful else simulator.FORGETFUL
    if args.seed is not None:
        print(told(args.seed))
        return int(bool(breach(args.seed, script(args.seed))))
    began = time.monotonic()
    total: collections.Counter[str] = collections.Counter()
    failed = []
    with multiprocessing.Pool(os.cpu_count()) as pool:
        seeds = iter(range(args.first, 1 << 62))
        for seed, counted, why in pool.imap_unordered(trial, seeds, 8):
            total.update(counted, runs=1)
            if why:
                failed.append((seed, why))
            if total["runs"] % 20 == 0 and sys.stderr.isatty():
                print(f"\r{total['steps'] / args.steps:4.0%}", end="", file=sys.stderr)
            if total["steps"] >= args.steps or len(failed) >= (1 if args.first_breach else 5):
                break
        pool.terminate()
    if args.first_breach:
        print(json.dumps(failed[0] if failed else None))
        return 0
    print(
        f"{total['runs']:,} runs, {total['steps']:,} steps, {total['faults']:,} faults, "
        f"{total['grants']:,} locks, {total['fenced']:,} with a fence, "
        f"{time.monotonic() - began:.0f} s; {len(failed)} failed"
    )
    for seed, _ in failed[:3]:
        print(told(seed))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
