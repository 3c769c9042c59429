"""The first seeds of each scenario, and checks of the simulator. `make simulate` runs many more."""

import functools
import inspect
import logging
import re
from collections import Counter

import pytest
from support.world import MS

import redlock_fast
from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.timeouts import Timeouts
from simulation import clock, program, run, verbs
from simulation.scenarios.mixed import DataLoss, Mixed
from simulation.scheduler import OPTIONS

STEPS = 3_000
# The public methods that have no simulator action, each with the reason.
NOT_SIMULATED = {
    "connect": "simulated clients always connect ahead",
    "enroll": "simulated servers begin enrolled, and it is unsafe later",
    "stats": "only reads counters",
    "raise_if_lost": "asks the session what `remaining` does",
    "wait_lost": "asks the session what `remaining` does",
}


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@functools.cache
def first_seeds(name):
    """Run seeds until all of a scenario's `actions` and `reaches` have occurred.

    Returns the event counts, and the request options that were used.
    """
    scenario = run.SCENARIOS[name]
    wanted = [*scenario.reaches, *(action.__name__ for action in scenario.actions)]
    counts, options = Counter(), set()
    for seed in range(200):
        try:
            world = run.play(scenario, seed)
        except Exception as error:
            error.add_note(f"python tests/simulation/run.py {name} --seed {seed}")
            raise
        counts += world.counts
        options |= world.options
        missing = [each for each in wanted if not counts[each]]
        if counts["steps"] >= STEPS and not missing:
            return counts, options
    pytest.fail(f"{name} never reaches {missing}")


# The scenarios of the quick tests. The others take four times as long together.
QUICK = ("Expiry", "Fences", "HotLock", "Mixed", "Races")


@pytest.mark.case("C70")
@pytest.mark.case("C100")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in QUICK else pytest.mark.extra)
        for name in run.SCENARIOS
    ],
)
def test_the_first_seeds_of_each_scenario_grant_locks_and_break_no_invariant(name):
    counts, _ = first_seeds(name)
    assert counts["locks"]


@pytest.mark.slow
@pytest.mark.parametrize("name", run.SCENARIOS)
def test_fifty_more_seeds_of_each_scenario_break_no_invariant(name):
    assert [seed for seed in range(200, 250) if run.failure(run.SCENARIOS[name], seed)] == []


@pytest.mark.extra
def test_races_of_lock_all_rarely_have_no_winner():
    races = run.SCENARIOS["Races"]
    counts = sum((run.play(races, seed).counts for seed in range(60)), Counter())
    assert counts["group race"] >= 50
    assert races.judge_totals(counts) == ""
    # No single run would fail if a tenth of these races had no winner.
    assert races.judge_totals(counts + Counter({"no group": counts["group race"] // 10}))


@pytest.mark.extra
def test_the_scenarios_exercise_every_option_and_every_simulated_public_method():
    counts, options = zip(*map(first_seeds, run.SCENARIOS), strict=True)
    values = Counter(name for name, _ in set().union(*options))
    assert "max_hold_ns" in OPTIONS
    assert [name for name in OPTIONS if values[name] < 2] == []
    methods = {
        name
        for facade in (redlock_fast.Redlock, redlock_fast.Lock)
        for name, _ in inspect.getmembers(facade, callable)
        if not name.startswith("_")
    }
    assert methods.difference(*counts) == set(NOT_SIMULATED)


def test_the_same_seed_gives_the_same_run():
    first, second = (run.play(Mixed, 1, story=[], verbose=True).story for _ in range(2))
    assert first == second


def test_a_verbose_run_shows_the_log_of_steps_and_is_the_same_run():
    world = run.play(run.SCENARIOS["HotLock"], 1, story=[], verbose=True)
    story = "\n".join(world.story)
    for step in "ACQUIRE .* ends: yes", "ASLEEP.*: .* holds the lock", "holding ends":
        assert re.search(rf"[A-H]'* call \d+: {step}", story)
    assert " at 0x" not in story
    assert str(FOREVER) not in story
    assert world.counts == run.play(run.SCENARIOS["HotLock"], 1).counts


def test_the_simulator_finds_two_holders_after_data_loss_without_quarantine():
    """This shows that the simulator can detect the failure that a quarantine prevents."""
    failures = (run.failure(DataLoss, seed, guarded=False, n=1) for seed in range(200))
    assert any(why.startswith("two callers hold") for why in failures)


@pytest.mark.parametrize("kill", ["works", "refused", "proxy"])
def test_a_delayed_shorter_extension_limits_the_deadline_unless_client_kill_succeeds(kill):
    """An extension to 300 ms is delayed, and one to 5000 ms overtakes it on a new connection.

    The first may still run and shorten the key's ttl. So the client may rely on more than 300 ms
    only if CLIENT KILL has closed the old connection.
    """
    # Fixed timeouts make the client replace the silent connection before the short ttl ends.
    world = Mixed(0, n=1, kill=kill, slowest_ns=MS, timeouts=Timeouts.fixed(50, 200))
    client = world.clients[0]

    def call(plan):
        client.start(plan)
        client.turn()
        world.run(120 * MS)

    call(program.acquire(client, Request(5000), b"a"))
    (lock,) = world.locks
    for link in client.links.values():
        link.slow_ns = 700 * MS
    call(verbs.extend_locks([lock], 300))
    call(verbs.extend_locks([lock], 5000))
    assert (lock.hold.deadline_ns - client.now() > 300 * MS) == (kill == "works")
    world.run(2000 * MS)  # fails if the delayed extension makes the key expire before the deadline


def test_all_callers_acquire_if_their_client_leaves_the_queue_with_a_join_in_flight():
    """The ACL forbids subscriptions, so a client gives up on the servers' wait queue.

    One caller finds that out while another, with `fair=True`, has just asked to join the queue.
    """

    def block(client, fair):
        lock = yield from program.acquire(client, Request(1000, FOREVER, fair=fair), b"a")
        yield from program.work_under(lock, 50 * MS)

    for seed in range(20):
        world = Mixed(seed, n=3, processes=2, acl="no channels", slowest_ns=MS)
        for client in world.clients:
            world.run(20 * MS)
            client.start(block(client, False))
            client.start(block(client, True))
            client.turn()
        world.finish()
        assert world.counts["locks"] == 4


@pytest.mark.extra
def test_a_failing_seed_is_reduced_to_a_short_report(monkeypatch):
    """To get a failing run, let clocks drift by up to 10%, where clients allow for only 1%."""
    monkeypatch.setattr(clock, "PPM", 100_000)
    seed = next(seed for seed in range(200) if run.failure(Mixed, seed))
    story = run.report(Mixed, seed).splitlines()
    assert "claims more time" in story[0] or "two callers" in story[0]
    assert len(story) < 20
