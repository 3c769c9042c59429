"""A group is granted only while all its locks are held, and otherwise leaves no key (rule 19)."""

import pytest
from support.plans import rest_of
from support.renewers import MaintenanceThread
from support.situations import RIVAL, away, slow
from support.world import FOREIGN, MS, Master, World, info, name_of

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.request import Request
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.scripts import COUNT_KEY, RUN_KEY
from redlock_fast.errors import NoQuorum, NotAcquired

ERROR = b"-ERR failed\r\n"


def group(world, wait_ns=0, names="cab", fence=False):
    request = Request(1000, wait_ns, fence=fence)
    return acquire_all(world.session, request, {name.encode(): name for name in names})


def taken_for(world, **ms):
    for name, lasts_ms in ms.items():
        for i in range(world.n):
            world.plant(i, name.encode(), ms=lasts_ms)
    return world


def with_unequal_counters():
    masters = [Master() for _ in range(3)]
    for i, master in enumerate(masters):
        master.answers["INFO"] = info(f"run{i}")
        master.keys = {RUN_KEY: (b"run%d 1000" % i, FOREVER), COUNT_KEY: (b"%d0" % i, FOREVER)}
    world = World(masters, quarantine=(b"1000", b"1100", b""))
    world.settle()
    return world


def run_with_renewals(world, plan):
    """Run a plan, and let the maintenance thread work during its waits."""
    keeper = MaintenanceThread(world)
    world.pause = lambda wait: keeper.work(max((wait.until_ns - world.now) // MS, 1))
    return world.run(plan)


def assert_held(world, holds, at_least_ms):
    assert [hold.name for hold in holds] == ["a", "b", "c"]
    for hold in holds:
        assert hold.state is HELD
        assert world.values(hold.key) == [hold.token] * world.n
        assert hold.deadline_ns >= world.now + at_least_ms * MS


@pytest.mark.parametrize("taken_ms", [0, 200, 2500])
def test_a_group_keeps_its_earlier_locks_while_it_waits_and_returns_them_fresh(taken_ms):
    world = taken_for(World(3, retry_delay_ms=20), b=taken_ms)
    holds = run_with_renewals(world, group(world, 5000 * MS))
    assert_held(world, holds, 880)
    assert holds[0].token == world.tokens[0]
    MaintenanceThread(world).work(1001)
    assert world.clean(), "the renewal must end with the wait"


def test_a_group_holds_no_later_name_while_it_waits():
    world = taken_for(World(3), b=60_000)
    world.run_round(next(plan := group(world, 5000 * MS)))
    world.run_round(world.next_round(plan))
    assert [any(world.values(key)) for key in (b"a", b"c")] == [True, False]
    plan.close()
    world.settle()
    assert world.clean()


@pytest.mark.parametrize("fence", [False, True])
@pytest.mark.parametrize("wait_ms", [0, 100])
@pytest.mark.parametrize("name", "abc")
def test_a_group_with_one_taken_name_is_refused_and_leaves_no_key(name, wait_ms, fence):
    world = taken_for(with_unequal_counters(), **{name: 60_000})
    with pytest.raises(NotAcquired) as raised:
        world.run(group(world, wait_ms * MS, fence=fence))
    assert raised.value.resource == name
    assert bool(raised.value.reports) == (wait_ms > 0), "a batch's replies are not about one name"
    assert world.values(name.encode()) == [RIVAL] * 3
    assert world.clean()


def test_a_group_whose_first_lock_expired_during_the_wait_begins_again():
    """No renewal runs, as in a process that is paused."""
    world = taken_for(World(3, retry_delay_ms=20), b=1500, c=1700)
    assert_held(world, world.run(group(world, 5000 * MS)), 880)
    sent = [words[1] for words in world.masters[0].seen if words[0] == b"SET"]
    assert sent[: sent.index(b"a", 1)].count(b"c") == 1, "it must not wait for c without a"


@pytest.mark.parametrize("wait_ms", [0, 5000])
def test_a_group_that_expires_before_its_caller_resumes_is_not_returned(wait_ms):
    world = World(3)
    world.run_round(next(plan := group(world, wait_ms * MS)))
    ended_ns = world.now
    world.sleep(988 * MS)
    if wait_ms:
        world.pause(plan.send(ended_ns))
        assert_held(world, world.run(rest_of(plan, world)), 988)
    else:
        with pytest.raises(NoQuorum, match="too late"):
            plan.send(ended_ns)
        world.settle(1)
        assert world.clean()


def test_a_group_whose_first_key_is_taken_away_during_the_wait_is_not_granted():
    world = taken_for(World(3, retry_delay_ms=20), b=200)
    world.run_round(next(plan := group(world, 500 * MS)))
    taken_for(world, a=60_000)
    with pytest.raises(NotAcquired, match="'a'"):
        world.run(rest_of(plan, world))
    assert world.clean()


def test_a_group_that_has_begun_again_renews_its_new_locks_while_it_waits():
    world = taken_for(World(3, retry_delay_ms=20), b=1500)
    plan = group(world, 10_000 * MS)
    world.run_round(next(plan))
    while not isinstance(step := plan.send(world.now), Round) or step.item_count < 3:
        if isinstance(step, Round):
            world.run_round(step)
        elif step is not None:
            world.pause(step)
    taken_for(world, c=2500).run_round(step)
    holds = run_with_renewals(world, rest_of(plan, world))
    assert_held(world, holds, 880)
    assert holds[0].token == step.tokens[0]


def test_a_group_sends_no_set_for_a_name_that_its_own_client_holds_until_its_last_attempt():
    world = World(3)
    assert world.acquire(b"b")
    plan = group(world, 100 * MS)
    assert next(plan).keys == [b"a"]
    plan.close()
    plan = group(world)
    assert next(plan).keys == [b"a", b"b", b"c"]
    plan.close()


def test_a_group_is_granted_although_its_last_extension_has_no_quorum():
    world = taken_for(World(3, retry_delay_ms=20), b=200)
    for master in world.masters:
        master.answers["script"] = lambda words: ERROR if name_of(words) == "extend" else None
    assert_held(world, world.run(group(world, 500 * MS)), 700)


def test_a_group_does_not_wait_without_a_limit_for_a_lock_that_its_caller_renews():
    world = World(3)
    keeper = MaintenanceThread(world)
    keeper.add(world.acquire(b"b"))
    with pytest.raises(NotAcquired):
        world.run(group(world, 100 * MS))
    with pytest.raises(RuntimeError, match="cannot wait for lock 'b' without a limit"):
        world.run(group(world, FOREVER))
    assert world.values(b"a") == [None] * 3


def test_each_fencing_token_of_a_group_is_stored_on_a_quorum():
    world = with_unequal_counters()
    fences = [hold.fence for hold in world.run(group(world, fence=True))]
    assert min(fences) > 10
    assert sorted(map(int, world.values(COUNT_KEY)))[1] >= max(fences)


@pytest.mark.parametrize(("reply", "is_late"), [(ERROR, False), (FOREIGN, True)])
def test_a_group_whose_fencing_tokens_are_not_stored_fails_with_the_cause(reply, is_late):
    world = with_unequal_counters()
    for master in world.masters:
        master.answers["script"] = lambda words: reply if name_of(words) == "raise" else None
    with pytest.raises(NoQuorum) as raised:
        world.run(group(world, fence=True))
    assert ("too late" in str(raised.value)) == is_late
    assert world.clean()


def test_a_group_in_an_outage_does_not_blame_its_ttl():
    world = away(World(3), 0, 1)
    with pytest.raises(NoQuorum) as raised:
        world.run(group(world))
    assert "too late" not in str(raised.value)
    assert world.clean()


@pytest.mark.parametrize("last_reply", [None, ERROR])
def test_a_group_whose_first_name_is_granted_too_late_says_so(last_reply):
    world = World(3, patience_ms=2000)
    slow(world, 990 * MS)
    for master in world.masters:
        master.answers["SET"] = lambda words: last_reply if words[1] == b"c" else None
    with pytest.raises(NoQuorum, match="'a': a quorum granted too late"):
        world.run(group(world))
    assert world.clean()


def sets_for_names_freed_after(delays_ms):
    """Acquire a group whose names are taken for these times. Returns the rounds' SET counts."""
    names = [f"{i:03}" for i in range(len(delays_ms))]
    world = taken_for(World(1, retry_delay_ms=2), **dict(zip(names, delays_ms, strict=True)))
    request = Request(600_000, 500_000 * MS)
    plan = acquire_all(world.session, request, {name.encode(): name for name in names})
    counts, run_round = [], world.run_round

    def count_and_run(round):
        if round.creates:
            counts.append(round.item_count)
        run_round(round)

    world.run_round = count_and_run
    assert [hold.name for hold in world.run(plan) if hold.state is HELD] == names
    return counts


def test_a_group_whose_names_are_freed_one_by_one_sends_sets_in_proportion_to_their_number():
    assert sum(sets_for_names_freed_after(range(10, 2010, 10))) < 40 * 200


def test_a_group_that_has_waited_once_takes_the_other_names_in_one_round():
    assert sets_for_names_freed_after([10] * 200)[-1] == 199


def test_a_group_that_has_waited_often_takes_many_free_names_in_a_few_rounds():
    counts = sets_for_names_freed_after([*range(10, 110, 10), *[0] * 490])
    assert counts[-3:] == [16, 128, 346]
