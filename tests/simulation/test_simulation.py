"""The simulator, for as many steps as `make test` has time for; see `simulator`."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.world import MS, acquire

from simulation import mutants, run, simulator

STEPS = 10_000
# Of a hundred seeds each. The last runs in `make test-all`; `make simulate` runs many more.
RANGES = [*range(12), *(pytest.param(i, marks=pytest.mark.slow) for i in range(12, 40))]


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    logging.disable()
    yield
    gc.collect()  # a lock that is dropped logs a warning
    logging.disable(logging.NOTSET)


@pytest.mark.case("C70")
@pytest.mark.case("C100")
@pytest.mark.parametrize("number", RANGES)
def test_whatever_happens(number: int) -> None:
    steps = 0
    for seed in range(100 * number, 100 * number + 100):
        steps += run.play(seed, run.script(seed)).steps
        if steps >= STEPS:
            return
    pytest.fail("these seeds have too few steps")


def test_without_a_quarantine_two_hold_a_lock() -> None:
    """Or the simulator would not see what a quarantine is for."""
    for seed in range(1000):
        if simulator.World(seed).forgets:
            try:
                run.play(seed, run.script(seed), guarded=False)
            except simulator.Broken as found:
                if str(found).startswith("two clients hold"):
                    return
    pytest.fail("no lock was held twice")


@pytest.mark.parametrize("mutant", mutants.MUTANTS, ids=lambda mutant: mutant.what)
def test_each_mutant_has_its_place(mutant: mutants.Mutant) -> None:
    """`make mutants` takes long, and would stop there."""
    assert (mutants.SOURCES / mutant.file).read_text().count(mutant.old) == 1


@pytest.mark.parametrize("kills", [True, False])
def test_a_shorter_extension_that_arrives_late(kills: bool) -> None:
    """Its connection is given up. Only a server that ends that one proves that it never comes."""
    world = simulator.World(0)
    world.kills = kills
    assert len(world.servers) == 1
    client = world.clients[0]

    def call(steps: Any, done: Callable[[Any], None] = lambda _: None) -> None:
        client.enter(steps, done)
        client.turn()
        world.run(120 * MS)

    call(
        acquire(client.fleet, client.settings, b"a", 5000, None),
        lambda result: client.grant(result[:1], renew=False),
    )
    (hold,) = client.held
    for link in client.links.values():
        link.slow_ns = 700 * MS
    call(client.extend([hold], [300]))
    call(client.extend([hold], [5000]))
    assert (hold.deadline_ns - client.now() > 300 * MS) == kills
    world.run(2000 * MS)  # and looks whether the claim holds


def test_what_breaks_is_made_short_and_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clocks that are wronger than the drift factor allows break everything."""
    monkeypatch.setattr(simulator, "PPM", 100_000)
    seed = next(seed for seed in range(200) if run.breach(seed, run.script(seed)))
    story = run.told(seed).splitlines()
    assert "claims more time" in story[0] or "two clients" in story[0]
    assert len(story) < 20
