"""Which replies to the native renewer keep a lock whose deadline has passed unobserved (rule 7)."""

import pytest
from support.plans import acquire, rest_of, started
from support.renewers import MaintenanceThread, NativeThread
from support.situations import away
from support.world import MS, World, name_of

from redlock_fast._locking.hold import HELD
from redlock_fast._locking.renewal.extend import extend_one
from redlock_fast._locking.renewal.repair_plans import repair_key
from redlock_fast._locking.request import READER, Contract, Request
from redlock_fast._locking.transfer import adopt, detach
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.round.rules import FOREVER
from redlock_fast._protocol.wire.commands import ACQUIRE, EXTEND

TTL = 1000
DROP_IN = Contract(shares_keys=True, renews_past_deadline=True)


class Renewed:
    """A client with one renewed lock, which waits up to a minute for a reply."""

    def __init__(self, n=1, contract=None, request=None, prepare=lambda world: None, **renewal):
        self.world = world = World(n, patience_ms=60_000)
        world.settings.contract = contract or Contract()
        self.native, self.keeper = NativeThread(world), MaintenanceThread(world)
        prepare(world)
        self.hold = world.run(acquire(world.session, request or Request(TTL), b"k"))
        world.sleep(0)  # reads the replies that follow the quorum's
        self.keeper.add(self.hold, **renewal)

    def is_held(self):
        """Check the lock as `Lock.held` does."""
        hold = self.hold
        is_valid = self.world.session.deadlines.refresh(hold) < hold.deadline_ns
        return hold.state is HELD and is_valid and not hold.expiry.lapsed

    def has_key(self):
        return self.world.values()[0] is not None

    def lose_command(self, kind, ttl_ms):
        """Break the connection to the last master with a command in flight, which may still run."""
        world, i = self.world, self.world.n - 1
        world.masters[i].stopped = True
        world.begin(Round(kind, world.n, [b"k"], [self.hold.token], ttl_ms, 1 << i))
        world.cut(i)
        world.masters[i].stopped = False
        world.settle()

    def follow(self, step):
        """Take one step of a history. Faults happen to the last master."""
        if step == "loses the key":
            self.world.masters[-1].keys.clear()
        elif step == "lost SET":
            self.lose_command(ACQUIRE, TTL)
        elif step == "lost extension":
            self.lose_command(EXTEND, TTL)
        elif step in ("repair", "repair of the first master"):
            missing = 1 << self.world.n - 1 if step == "repair" else 1
            self.world.run(repair_key(self.world.session, self.hold, missing))
            self.world.settle(10)
        elif step == "fails an extension":
            self.world.masters[-1].answers["script"] = b"-ERR failed\r\n"
            self.follow("extend once")
            self.world.masters[-1].answers.clear()
        else:
            # A master's reply that follows the quorum's is counted with the next extension.
            for _ in range(2 if step != "extend once" else 1):
                assert self.world.extend(self.hold, 2 * TTL if step == "extend by more" else 0)
                self.world.settle(10)

    def outlasts_deadline_without_first_master(self):
        away(self.world, 0)
        self.native.work((self.hold.deadline_ns - self.world.now) // MS + 500)
        assert self.world.values()[1:] == [self.hold.token] * 2
        return self.is_held()


@pytest.mark.parametrize(
    ("history", "counts"),
    [
        ("", True),
        ("extend", True),
        ("lost extension, extend", True),
        ("extend by more", True),
        # The lost extension can cut the key short at any time.
        ("extend, lost extension, extend by more", False),
        # Its key may have been set only after another client had the lock.
        ("loses the key, extend", False),
        ("loses the key, extend, extend", True),
        ("loses the key, lost SET, extend, extend", False),
        # Only a confirmation after its last repair counts, and it counts until the next one.
        ("extend, loses the key, extend", False),
        ("extend, loses the key, repair, fails an extension", False),
        ("loses the key, extend, fails an extension, fails an extension", False),
        ("loses the key, extend, repair of the first master", False),
        ("loses the key, extend, extend, repair of the first master", True),
        ("loses the key, extend, extend, fails an extension, fails an extension", True),
    ],
)
def test_a_master_saves_a_lock_only_if_it_must_have_kept_the_key_throughout(history, counts):
    client = Renewed(3)
    for step in filter(None, history.split(", ")):
        client.follow(step)
    assert client.outlasts_deadline_without_first_master() == counts


@pytest.mark.parametrize("is_extended", [False, True])
def test_a_master_whose_grant_came_after_the_deadline_does_not_save_a_lock(is_extended):
    def delay(world):
        world.masters[-1].delay_ns = (TTL + 100) * MS

    client = Renewed(3, prepare=delay)
    client.world.masters[-1].delay_ns = 0
    if is_extended:
        client.follow("extend once")
    assert not client.outlasts_deadline_without_first_master()


def test_a_confirmation_from_before_a_repair_does_not_count_because_it_is_judged_after_it():
    client = Renewed(3)
    world = client.world
    world.masters[0].delay_ns = MS  # so that each quorum of replies includes the last master's
    world.run_round(world.next_round(plan := started(extend_one(world.session, client.hold, 0))))
    client.follow("loses the key")
    while not world.values()[2]:
        assert client.is_held()
        client.keeper.work(10)  # a renewal overtakes the extension, and repairs the key
    assert world.run(rest_of(plan, world))
    assert not client.outlasts_deadline_without_first_master()


@pytest.mark.parametrize("contract", [None, DROP_IN])
@pytest.mark.parametrize("reads", [True, False])
def test_a_lock_that_was_renewed_only_natively_is_held(contract, reads):
    client = Renewed(contract=contract)
    for _ in range(2):
        client.native.work(2 * TTL, reads)
        assert client.is_held()


def test_a_lock_that_was_renewed_natively_is_still_held_after_the_client_has_closed():
    client = Renewed()
    client.native.work(2 * TTL)
    client.world.session.stop_renewing()
    assert client.is_held()


def test_native_renewal_goes_on_after_an_extension_that_failed():
    client = Renewed()
    client.world.masters[0].answers["script"] = b"-ERR failed\r\n"
    assert client.world.extend(client.hold, 0) is None
    client.world.masters[0].answers.clear()
    client.native.work(2 * TTL)
    assert client.is_held()


@pytest.mark.parametrize("change", ["nothing", "ttl", "max_hold", "stop"])
def test_native_renewals_count_although_the_holder_then_changes(change):
    client = Renewed()
    client.native.work(TTL - 100, reads=False)
    if change == "max_hold":
        client.keeper.add(client.hold, max_hold_ns=60_000 * MS)
    elif change == "stop":
        client.world.session.deadlines.untrack_expiry(client.hold)
    else:
        client.world.masters[0].answers["script"] = b"-ERR failed\r\n"
        assert client.world.extend(client.hold, 2 * TTL if change == "ttl" else TTL) is None
    client.world.sleep(200 * MS)
    assert client.has_key()
    assert client.is_held()


def test_a_lock_without_renewal_is_not_renewed_natively_after_an_extension():
    client = Renewed(renew=False)
    assert client.world.extend(client.hold, 0)
    client.native.work(2 * TTL)
    assert not client.has_key()


def test_renewal_that_starts_after_the_deadline_does_not_revive_a_lock():
    client = Renewed(renew=False)
    client.world.sleep(client.hold.deadline_ns - client.world.now)
    assert not client.is_held()
    client.keeper.add(client.hold)
    client.native.work(10)
    assert not client.is_held()


@pytest.mark.parametrize(
    ("contract", "kind", "script"),
    [(None, None, "extend"), (None, READER, "share extend"), (DROP_IN, None, "renew")],
)
def test_each_kind_of_lock_is_renewed_by_its_own_script_in_both_threads(contract, kind, script):
    client = Renewed(contract=contract, request=kind and Request(TTL, kind=kind))
    for thread in client.keeper, client.native:
        (seen := client.world.masters[0].seen).clear()
        thread.work(2 * TTL)
        assert {*map(name_of, seen)} == {script}


@pytest.mark.parametrize(
    ("contract", "renew", "closes"),
    [(None, True, False), (DROP_IN, False, False), (DROP_IN, True, True)],
)
def test_only_a_drop_in_lock_that_is_still_renewed_can_outlast_its_deadline(
    contract, renew, closes
):
    client = Renewed(contract=contract, renew=renew, max_hold_ns=FOREVER)
    client.world.masters[0].keys[b"k"] = client.hold.token, FOREVER
    if closes:
        client.world.session.stop_renewing()
    client.world.sleep(2 * TTL * MS)
    client.keeper.work(10)
    assert client.keeper.told == [(client.hold, "expired")]


def test_detach_replaces_a_token_that_the_native_renewer_has_used():
    client = Renewed()
    old = client.hold.token
    client.native.work(TTL // 2 + 50)
    token = client.world.run(detach(client.world.session, client.hold))
    assert client.world.values() == [token] != [old]


def test_detach_waits_for_a_native_renewal_that_is_in_flight():
    client = Renewed()
    world, (master,) = client.world, client.world.masters
    token = world.session.expose(client.hold)
    master.delay_ns = 200 * MS
    client.native.work(TTL // 2 + 50)
    arrives_ns = world.now + 100 * MS
    assert world.run(detach(world.session, client.hold)) == token
    assert world.now > arrives_ns


def test_detach_sends_no_extension_that_could_cut_the_next_holders_ttl_if_none_is_in_flight():
    client = Renewed(3)
    world, late = client.world, client.world.masters[2]
    world.session.expose(client.hold)
    late.stopped = True
    token = world.run(detach(world.session, client.hold))
    late.stopped = False
    other = World(world.masters, now=world.now)
    assert other.run(adopt(other.session, Request(60_000), b"k", b"k", token))
    world.sleep(0)  # the first holder's commands reach the last master
    assert late.pttl(b"k", world.now) == 60_000 * MS


def test_detach_waits_for_a_renewal_that_ends_before_an_earlier_one_at_max_hold():
    """Both are shortened to whole ms, and so the earlier one can end a fraction of a ms later."""
    client = Renewed(max_hold_ns=1400 * MS + MS // 2)
    world, (master,) = client.world, client.world.masters
    token = world.session.expose(client.hold)
    world.sleep(MS // 4)
    client.native.work(TTL // 2 + 50)
    world.sleep(MS * 4 // 5)
    master.delay_ns = 200 * MS
    client.native.work(TTL // 3)
    assert sum(name_of(words) == "extend" for words in master.seen) == 2
    arrives_ns = world.now + 100 * MS
    assert world.run(detach(world.session, client.hold)) == token
    assert world.now > arrives_ns


def test_each_shard_behind_a_proxy_gets_the_script_of_a_native_renewal():
    def shard(words):
        master.known.clear()  # as if each command reached another server

    client = Renewed()
    world, (master,) = client.world, client.world.masters
    client.keeper.add(world.acquire(b"other", TTL))
    master.answers["script"] = shard
    client.native.work(2 * TTL)
    assert None not in world.values() + world.values(b"other")
