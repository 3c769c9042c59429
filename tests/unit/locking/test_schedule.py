"""When renewed locks are due, with whom, and for how long; with a clock of the test's own."""

from __future__ import annotations

import gc
import itertools
import random
from collections.abc import Sequence
from typing import Any

import pytest
from support.world import MS, Master, World

from redlock_fast._locking import plan
from redlock_fast._locking.hold import HELD, LOST
from redlock_fast._locking.schedule import MOST, Renewals

FOREVER = plan.FOREVER


class MaintenanceThread:
    """What the facades' drivers do: extends what is due, when it is due."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.renewals = Renewals()
        self.told: list[tuple[Any, str]] = []
        self.rounds: list[tuple[int, int, int]] = []  # (when, ttl in ms, locks)

    def add(self, lock: Any, end_ns: int = FOREVER, holder: object = "me") -> int:
        return self.renewals.add(
            lock, holder, lambda *loss: self.told.append(loss), end_ns, self.world.now
        )

    def work(self, ms: int) -> None:
        """Let so much time pass."""
        end = self.world.now + ms * MS
        while (due := self.renewals.next_ns()) <= end:
            self.world.sleep(max(due - self.world.now, 0))
            for locks, ttls in self.renewals.due(self.world.now, 0):
                self.rounds.append((self.world.now, ttls[0], len(locks)))
                until = self.renewals.until_ns(self.world.now)
                steps = plan.extend(self.world.fleet, self.world.settings, locks, ttls, until)
                answers, _ = self.world.run(steps)
                self.renewals.again(locks, answers, self.world.now)
            self.renewals.over(self.world.now)
        self.world.sleep(end - self.world.now)


def _taken(world: World, count: int = 1, ttl_ms: int = 3000) -> Sequence[Any]:
    locks: Sequence[Any] = world.acquire_many([b"%d" % i for i in range(count)], ttl_ms)
    for lock in locks:
        lock.claim(lock.key, None)
        lock.process = 0
    return locks


@pytest.fixture
def keeper() -> MaintenanceThread:
    return MaintenanceThread(World(3))


def test_a_lock_is_extended_each_third_of_its_ttl(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world)
    keeper.add(lock)
    keeper.work(30_000)
    assert lock.state == HELD
    assert lock.deadline_ns > keeper.world.now + 1900 * MS
    times = [when for when, _, _ in keeper.rounds]
    gaps = [b - a for a, b in itertools.pairwise(times)]
    assert max(gaps) <= 1000 * MS
    assert min(gaps) >= 840 * MS
    assert keeper.told == []


@pytest.mark.case("C146")
def test_c146_masters_that_are_slow_now_and_then() -> None:
    draw = random.Random(1)

    class Slow(Master):
        @property
        def delay_ns(self) -> int:
            return (250 if draw.random() < 0.05 else 80) * MS

        @delay_ns.setter
        def delay_ns(self, value: int) -> None:
            pass

    keeper = MaintenanceThread(World([Slow(), Slow(), Slow()], patience_ms=300))
    keeper.world.settle(1000)
    locks = _taken(keeper.world, 20, ttl_ms=600)
    for lock in locks:
        keeper.add(lock)
    keeper.work(60_000)
    assert keeper.told == []


@pytest.mark.case("C148")
def test_c148_many_are_extended_together_and_no_server_is_busy_for_long(
    keeper: MaintenanceThread,
) -> None:
    locks = _taken(keeper.world, 2000)
    for lock in locks:
        keeper.add(lock)
    keeper.work(10_000)
    assert all(lock.state == HELD for lock in locks)
    assert max(count for _, _, count in keeper.rounds) <= MOST
    # Some 11 extensions of 2000 locks.
    assert len(keeper.rounds) < 11 * 2000 / 40


@pytest.mark.case("C149")
def test_c149_released_locks_leave_nothing_behind(keeper: MaintenanceThread) -> None:
    (held,) = _taken(keeper.world, ttl_ms=600_000)
    keeper.add(held)
    for i in range(1000):
        lock = keeper.world.acquire(b"x%d" % i, 600_000)
        lock.claim(lock.key, None)
        keeper.add(lock)
        assert keeper.world.release(lock)
        assert len(keeper.renewals.young) <= 66
    keeper.work(600_000)
    assert len(keeper.renewals.heap) == 1
    assert [count for _, _, count in keeper.rounds] == [1] * len(keeper.rounds)


@pytest.mark.case("C145")
def test_c145_the_last_renewal_asks_for_what_is_left(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world)
    began = keeper.world.now
    keeper.add(lock, began + 5000 * MS)
    keeper.work(20_000)
    assert keeper.told == [(lock, "expired")]
    assert (lock.state, lock.reason) == (LOST, "expired")
    assert 4800 * MS < lock.deadline_ns - began <= 5000 * MS
    assert len(keeper.rounds) <= 6
    assert [ttl for _, ttl, _ in keeper.rounds][:2] == [3000, 3000]
    assert keeper.world.clean()


def test_a_lock_that_is_only_watched(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world)
    deadline = lock.deadline_ns
    keeper.add(lock, 0)
    keeper.work(2900)
    assert keeper.rounds == []
    keeper.work(200)
    assert keeper.told == [(lock, "expired")]
    assert lock.deadline_ns == deadline


@pytest.mark.case("C140")
@pytest.mark.parametrize("gone_ms", [1500, 2500, 10_000])
def test_c140_silence_is_tried_again_until_the_deadline(
    keeper: MaintenanceThread, gone_ms: int
) -> None:
    world = keeper.world
    (lock,) = _taken(world)
    keeper.add(lock)
    keeper.work(1500)
    for master in world.masters:
        master.stopped = True
    deadline = lock.deadline_ns
    keeper.work(gone_ms)
    for master in world.masters:
        master.stopped = False
    keeper.work(5000)
    if gone_ms < 2000:
        assert lock.state == HELD
        assert keeper.told == []
    elif gone_ms > 3000:
        assert keeper.told == [(lock, "expired")]
        assert max(when for when, _, _ in keeper.rounds) <= deadline
        assert world.clean()


def test_the_loss_comes_at_the_deadline_though_masters_are_silent(
    keeper: MaintenanceThread,
) -> None:
    """No round is waited for beyond the first deadline of its locks."""
    world = keeper.world
    locks = _taken(world, 20)
    when: dict[Any, int] = {}
    for lock in locks:
        keeper.renewals.add(lock, None, lambda lock, _: when.update({lock: world.now}), FOREVER,
                            world.now)  # fmt: skip
        world.sleep(7 * MS)
    for master in world.masters:
        master.stopped = True
    keeper.work(10_000)
    assert len(when) == 20
    assert max(when[lock] - lock.deadline_ns for lock in locks) <= 1 * MS


def test_the_end_of_one_lock_leaves_time_for_the_others(keeper: MaintenanceThread) -> None:
    """They are extended with it, and their answers are waited for."""
    world = keeper.world
    lock, ends = _taken(world, 2)
    keeper.add(ends, 0)
    keeper.add(lock)
    ends.due_ns = lock.due_ns = ends.deadline_ns
    lock.deadline_ns += 1000 * MS
    for master in world.masters:
        master.delay_ns = 10 * MS
    keeper.work(3500)
    assert keeper.told == [(ends, "expired")]
    assert [count for _, _, count in keeper.rounds] == [2]
    assert lock.state == HELD


def test_a_loss_that_masters_tell_of(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world)
    keeper.add(lock)
    for master in keeper.world.masters[:2]:
        master.keys.clear()
    keeper.work(1000)
    assert keeper.told == [(lock, "foreign")]
    keeper.work(10_000)
    assert len(keeper.rounds) == 1
    assert keeper.told == [(lock, "foreign")]


@pytest.mark.case("C113")
def test_c113_a_dropped_lock_is_not_renewed(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world)
    keeper.add(lock)
    del lock
    gc.collect()
    keeper.work(10_000)
    assert keeper.rounds == []
    assert keeper.renewals.young == []
    assert keeper.renewals.heap == []


def test_an_extension_of_the_users_moves_the_next_renewal(keeper: MaintenanceThread) -> None:
    (lock,) = _taken(keeper.world, ttl_ms=600_000)
    keeper.add(lock)
    assert keeper.world.extend(lock, 3000)
    keeper.renewals.again([lock], [True], keeper.world.now)
    keeper.work(10_000)
    assert lock.state == HELD
    assert {ttl for _, ttl, _ in keeper.rounds} == {3000}


def test_who_holds_it(keeper: MaintenanceThread) -> None:
    lock, other, stopped, watched = _taken(keeper.world, 4)
    keeper.add(lock, holder="me")
    keeper.add(other, holder="you")
    keeper.add(stopped, holder="me")
    keeper.add(watched, 0, holder="me")
    stopped.due_ns = 0
    held_by = keeper.renewals.held_by
    assert [held_by("me", b"%d" % i, 0) for i in range(4)] == [True, False, False, False]
    assert not held_by("me", b"0", 1)
    assert keeper.world.release(lock)
    assert not held_by("me", b"0", 0)
