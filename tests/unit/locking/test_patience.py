"""Default timeouts on the simulated clock: a slow server is waited for only if it is needed."""

import pytest
from support.plans import acquire
from support.world import MS, Master, World

from redlock_fast._locking.batch import release_many
from redlock_fast._locking.by_token import query, release_token
from redlock_fast._locking.hold import HELD
from redlock_fast._locking.kinds.group import acquire_all
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.kinds.semaphore import acquire_permit
from redlock_fast._locking.plan import ALL_MASTERS
from redlock_fast._locking.request import BY_RETRIES, Request
from redlock_fast._locking.transfer import adopt, detach
from redlock_fast._protocol.scripts import FINGERPRINT
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import LOCKED, OWNED
from redlock_fast.errors import NoQuorum, NotAcquired

TTL = 30_000


def default(n=1, **settings):
    return World(n, timeouts=Timeouts.adaptive(), retries=3, retry_delay_ms=200, **settings)


def after(world, ms, action):
    world._later(0, ms * MS, action)


def stall(world, ms):
    """Stop all servers now, and resume them after `ms` milliseconds."""
    for master in world.masters:
        master.stopped = True
        after(world, ms, lambda master=master: setattr(master, "stopped", False))


def timed(world, call):
    """Return the call's result or `NoQuorum` error, and its duration in simulated ms."""
    start = world.now
    try:
        result = call()
    except NoQuorum as error:
        result = error
    return result, (world.now - start) // MS


def sets(master):
    return [words for words in master.seen if words[0] == b"SET"]


VERBS = {
    "acquire": lambda w, h: w.acquire(b"new", TTL).state is h.state,
    "acquire with retries": lambda w, h: w.acquire(b"new", TTL, None).state is h.state,
    "acquire_many": lambda w, h: all(w.acquire_many([b"x", b"y"], TTL)),
    "extend": lambda w, h: w.extend(h, TTL),
    "locked": lambda w, h: w.run(query(w.session, LOCKED, b"k", b"", ALL_MASTERS)),
    "owned": lambda w, h: w.run(query(w.session, OWNED, b"k", h.token, ALL_MASTERS)),
    "adopt": lambda w, h: bool(w.run(adopt(w.session, Request(TTL), "k", b"k", h.token))),
    "release_token": lambda w, h: w.run(release_token(w.session, b"k", h.token)),
}


@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize("verb", VERBS)
def test_a_short_server_stall_delays_every_operation_and_fails_none(verb, n):
    world = default(n)
    hold = world.acquire(ttl_ms=TTL)
    stall(world, 1500)
    assert timed(world, lambda: VERBS[verb](world, hold)) == (True, 1500)


@pytest.mark.parametrize("ttl_ms", [3000, 300])
def test_a_stall_of_over_a_third_of_the_ttl_fails_no_acquire(ttl_ms):
    world = default()
    stall(world, 1500)
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=ttl_ms))
    assert (hold.state, ms) == (HELD, 1500)
    assert len(sets(world.masters[0])) == 2


def test_during_a_stall_extend_fails_after_a_third_of_the_ttl_but_detach_waits():
    world = default()
    hold = world.acquire(ttl_ms=3000)
    stall(world, 2500)
    assert timed(world, lambda: world.extend(hold, 3000)) == (None, 1000)
    token, ms = timed(world, lambda: world.run(detach(world.session, hold)))
    assert (world.values(), ms) == ([token], 1500)


def test_a_short_extension_on_a_silent_server_opens_a_spare_before_it_times_out():
    world = default()
    hold = world.acquire(ttl_ms=TTL)
    world.masters[0].stopped = True
    assert timed(world, lambda: world.extend(hold, 900)) == (None, 300)
    assert world.engine.topology.nodes[0].spare is not None


@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize(
    ("connect_ms", "handshake", "limit_ms"),
    [(300, False, 2000), (300, True, 2000), (1500, False, 2500), (1500, True, 1500 + 1875)],
)
def test_connect_time_counts_against_the_patience_but_each_step_gets_extra_time(
    n, connect_ms, limit_ms, handshake
):
    world = default(n, ready=False)
    world.masters[-1].stopped = n > 1
    world.masters[0].connect_ns = connect_ms * MS
    if handshake:
        world.masters[0].stopped = True
    else:
        world.masters[0].answers["SET"] = lambda _: setattr(world.masters[0], "mute", True)
    error, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert isinstance(error, NoQuorum)
    assert limit_ms <= ms <= limit_ms + 50


def test_a_new_client_acquires_within_a_short_wait_although_one_server_hangs():
    world = default(3, ready=False)
    world.masters[0].connect_ns = 200 * MS
    world.masters[2].stopped = True
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=300 * MS))
    assert (hold.state, ms) == (HELD, 200)


def test_an_acquire_is_retried_if_the_first_connection_after_an_outage_breaks():
    world = default(ready=False)
    (master,) = world.masters
    master.up = False
    timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=3000 * MS))
    world.sleep(50 * MS)
    master.up, master.delay_ns = True, 5 * MS
    after(world, 2, lambda: world.cut(0))
    assert world.acquire(ttl_ms=TTL).state is HELD


@pytest.mark.parametrize("executed", [False, True])
@pytest.mark.parametrize("verb", VERBS)
def test_every_operation_is_retried_when_its_connection_breaks(verb, executed):
    world = default()
    hold = world.acquire(ttl_ms=TTL)
    (master,) = world.masters
    master.stopped, master.mute = not executed, executed

    def cut():
        world.cut(0)
        master.stopped = master.mute = False

    after(world, 10, cut)
    assert timed(world, lambda: VERBS[verb](world, hold)) == (True, 10)
    tokens = [words[2] for words in sets(master)]
    assert len(tokens) == len(set(tokens))


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("breaks", [1, 2])
def test_every_operation_is_retried_when_its_handshake_breaks(verb, breaks):
    world = default()
    hold = world.acquire(ttl_ms=TTL)
    world.cut(0)
    world.masters[0].delay_ns = 40 * MS

    def cut(left):
        world.cut(0)
        if left > 1:
            after(world, 30, lambda: cut(left - 1))

    after(world, 10, lambda: cut(breaks))
    assert VERBS[verb](world, hold) is True


@pytest.mark.parametrize("verb", VERBS)
def test_a_hung_server_does_not_delay_the_retry_on_another_server(verb):
    world = default(3)
    hold = world.acquire(ttl_ms=TTL)
    world.masters[0].stopped = world.masters[2].stopped = True
    after(world, 10, lambda: (world.cut(0), setattr(world.masters[0], "stopped", False)))
    result, ms = timed(world, lambda: VERBS[verb](world, hold))
    assert result is True
    assert ms <= 50


def test_a_hung_reconnect_and_a_hung_server_raise_noquorum_within_one_patience():
    world = default(3)
    world.acquire(b"first", TTL)
    world.cut(0)
    world.masters[0].stopped = world.masters[2].stopped = True
    world.settle(10)
    error, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert isinstance(error, NoQuorum)
    assert ms <= 2100


def test_a_recovered_server_is_redialled_at_once_while_another_server_hangs():
    world = default(3, ready=False)
    world.masters[0].up = False
    world.masters[2].stopped = True
    timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=3000 * MS))
    world.sleep(20 * MS)
    world.masters[0].up = True
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert (hold.state, ms) == (HELD, 0)


def test_polls_dial_a_down_server_ten_times_a_second_but_a_new_call_dials_at_once():
    world = World(1, timeouts=Timeouts.adaptive(), retry_delay_ms=20, ready=False)
    (master,) = world.masters
    master.up = False
    timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=3000 * MS))
    assert 25 <= master.refusals <= 45
    for up in (False, True):
        world.sleep(10 * MS)
        master.up = up
        result, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
        assert (isinstance(result, NoQuorum), ms) == (not up, 0)


@pytest.mark.parametrize("early_ms", [15, 40, 90])
def test_a_server_that_is_back_just_before_the_end_of_a_wait_grants_the_lock(early_ms):
    class Returning(Master):
        up = property(lambda _: world.now >= back_ns, lambda *_: None)

    world = default([Returning()], ready=False)
    back_ns = world.now + (1000 - early_ms) * MS
    assert world.acquire(ttl_ms=TTL, wait_ns=1000 * MS).state is HELD


def test_with_one_server_dead_a_release_waits_for_another_server_to_reconnect():
    world = default(3, ready=False)
    world.masters[2].up = False
    world.settle(1000)
    hold = world.acquire(ttl_ms=TTL)
    world.masters[0].delay_ns = 100 * MS
    world.cut(0)
    assert world.run(release_many(world.session, [hold], True)) == [True]
    assert world.clean()


@pytest.mark.parametrize("outage_ms", [300, 20_000])
@pytest.mark.parametrize("word", ["closed", "timeout", "unresolved"])
def test_an_acquire_succeeds_although_a_dial_begun_by_an_earlier_call_fails(outage_ms, word):
    world = default(ready=False)
    (master,) = world.masters
    master.stopped = True
    timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=outage_ms * MS))
    after(world, 6, lambda: (world.cut(0, word), setattr(master, "stopped", False)))
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert hold.state is HELD
    assert ms < 20


@pytest.mark.parametrize("sent", [False, True])
@pytest.mark.parametrize("count", [1, 3])
def test_a_release_whose_connection_breaks_waits_to_reconnect_and_deletes_the_key(sent, count):
    world = default()
    holds = world.acquire_many([b"%d" % i for i in range(count)], TTL)
    (master,) = world.masters
    master.delay_ns = master.connect_ns = 100 * MS
    master.stopped = sent
    after(world, 10 * sent, lambda: (world.cut(0), setattr(master, "stopped", False)))
    if not sent:
        world.sleep(1)
    assert world.run(release_many(world.session, holds, True)) == [True] * count
    assert master.keys == {}


def test_detach_sends_an_extension_behind_an_unanswered_one():
    world = default()
    hold = world.acquire(ttl_ms=TTL)
    stall(world, 2500)
    assert world.extend(hold, TTL) is None
    token, ms = timed(world, lambda: world.run(detach(world.session, hold)))
    assert (world.values(), ms) == ([token], 500)


def test_an_acquire_raises_noquorum_after_three_sets_that_each_break_the_connection():
    world = default()
    world.masters[0].mute = True

    def close_soon(words):
        after(world, 1, lambda: (world.cut(0), setattr(world.masters[0], "mute", False)))
        world.masters[0].mute = True

    world.masters[0].answers["SET"] = close_soon
    with pytest.raises(NoQuorum, match="closed"):
        world.acquire(ttl_ms=TTL)
    assert len(sets(world.masters[0])) == 3


def test_an_acquire_that_begins_during_a_stall_waits_and_succeeds():
    world = default()
    stall(world, 3000)
    assert isinstance(timed(world, lambda: world.acquire(ttl_ms=TTL))[0], NoQuorum)
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert (hold.key, ms) == (b"k", 1000)


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize(
    ("ttl_ms", "wait_ms", "low", "high", "remedy"),
    [
        (TTL, 0, 2000, 2000, "check the server and the network"),
        (TTL, None, 2000, 2000, "check the server and the network"),
        (1500, 0, 2000, 2000, "waited 2000 ms; check the server"),
        (1500, None, 2000, 2200, "silent"),  # all retries share one time limit of 2 s
        (30, 0, 2000, 2000, "waited 2000 ms; check the server"),
        (TTL, 300, 300, 350, "wait is over"),
        (TTL, 5000, 4999, 5050, "wait is over"),
    ],
)
def test_a_silent_server_fails_an_acquire_at_the_time_limit_and_the_error_suggests_a_fix(
    ttl_ms, wait_ms, low, high, remedy, many
):
    world = default()
    world.masters[0].stopped = True
    wait_ns = wait_ms and wait_ms * MS
    acquire, what = (world.acquire_many, [b"job", b"x"]) if many else (world.acquire, b"job")
    error, ms = timed(world, lambda: acquire(what, ttl_ms, wait_ns))
    assert low <= ms <= high
    assert "lock b'job'" in str(error)
    assert "127.0.0.1:7001" in str(error)
    assert remedy in error.reports[0].cause


@pytest.mark.parametrize("wait_ns", [0, None])
@pytest.mark.parametrize("pause_at_ms", [1, 15, 25])
def test_an_acquire_succeeds_although_the_process_pauses_while_connecting(pause_at_ms, wait_ns):
    world = default(ready=False)
    world.masters[0].delay_ns = world.masters[0].connect_ns = 10 * MS

    def pause():
        world.now += 2300 * MS

    world.tick()
    after(world, pause_at_ms, pause)
    assert world.acquire(ttl_ms=TTL, wait_ns=wait_ns)


def test_an_outage_and_its_end_are_logged():
    world = default()
    stall(world, 2500)
    timed(world, lambda: world.acquire(ttl_ms=TTL))
    world.acquire(ttl_ms=TTL)
    assert [word for _, word, *_ in world.engine.events] == ["timeout", "recovered"]


def test_an_explicit_timeout_is_the_limit_of_each_attempt():
    world = World(1, timeouts=Timeouts.fixed(50))
    stall(world, 60)
    error, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert ms == 50
    assert "master_timeout (50 ms)" in str(error)


def test_a_reply_that_is_read_after_the_timeout_is_reported_as_late():
    world = World(1, timeouts=Timeouts.fixed(50))
    stall(world, 60)
    timed(world, lambda: world.acquire(ttl_ms=TTL))
    world.settle()
    assert world.rounds[0].outcomes()[0][::2] == ("timeout", 60.0)


def test_a_refused_connection_fails_at_once():
    world = default(ready=False)
    world.masters[0].up = False
    world.masters[0].connect_ns = MS
    error, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert (error.reports[0].outcome, ms) == ("refused", 1)


def test_a_noquorum_error_records_whether_a_connection_broke_during_the_call():
    world = default()
    world.masters[0].stopped, world.masters[0].up = True, False
    after(world, 10, lambda: world.cut(0))
    errors = [timed(world, lambda: world.acquire(ttl_ms=TTL))[0] for _ in range(2)]
    assert [error.reports[0].outcome for error in errors] == ["refused", "refused"]
    assert [error._follows_break for error in errors] == [True, False]


def test_a_timeout_during_a_reconnect_reports_the_earlier_connection_refusal():
    world = default(ready=False)
    world.masters[0].up = False
    world.settle(0)
    world.masters[0].connect_ns = 1000 * MS
    world.settle(20)
    error, _ = timed(world, lambda: world.acquire(ttl_ms=TTL, wait_ns=100 * MS))
    assert error.reports[0][1:3] == ("refused", "connection refused")


@pytest.mark.parametrize(("trip_ms", "limit_ms"), [(0, 50), (80, 320)])
def test_a_split_vote_is_refused_in_bounded_time_if_the_third_server_hangs(trip_ms, limit_ms):
    world = default(3, ready=False)
    for master in world.masters:
        master.delay_ns = trip_ms * MS
    world.settle(1000)
    world.plant(0)
    world.masters[2].stopped = True
    result, ms = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert (result, (world.rounds[1].started_at - world.rounds[0].started_at) // MS) == (
        None,
        limit_ms,
    )
    # `limit_ms` is how long the client waits for the hung server: four round trips, but at least
    # 50 ms. Five steps take up to that long each: two attempts, a query after each for who holds
    # the key, and the pause before the retry.
    assert ms <= 5 * limit_ms


@pytest.mark.parametrize("n", [1, 3, 5])
@pytest.mark.parametrize("count", [1, 4])
def test_a_release_outlasts_a_brief_stall_and_reports_a_deleted_key(n, count, caplog):
    world = default(n)
    holds = world.acquire_many([b"%d" % i for i in range(count)], TTL)
    for master in world.masters:
        del master.keys[b"0"]
    stall(world, 200)
    results, ms = timed(world, lambda: world.run(release_many(world.session, holds, True)))
    assert (results, ms) == ([False] + [True] * (count - 1), 200)
    assert "not confirmed" not in caplog.text


def test_releases_in_an_outage_share_one_wait_and_one_warning(caplog):
    world = default()
    holds = world.acquire_many([b"a", b"b", b"c"], TTL)
    stall(world, 5000)
    assert [timed(world, lambda h=hold: world.release(h))[1] for hold in holds] == [250, 50, 50]
    assert world.engine.topology.nodes[0].spare is None
    (warning,) = caplog.messages
    assert warning.startswith("lock b'a' was released, but not confirmed")


def test_a_hung_minority_neither_delays_a_release_nor_shortens_its_wait():
    world = default(3)
    first, second = world.acquire_many([b"a", b"b"], TTL)
    world.masters[2].stopped = True
    assert timed(world, lambda: world.release(first)) == (True, 0)
    world.settle(300)
    world.masters[1].stopped = True
    assert timed(world, lambda: world.release(second)) == (True, 250)


def test_a_release_on_a_stalled_server_returns_after_250_ms():
    world = default()
    hold = world.acquire(ttl_ms=TTL)
    stall(world, 500)
    assert timed(world, lambda: world.release(hold)) == (True, 250)
    assert world.engine.drain_ns == 2000 * MS
    world.settle(500)
    assert world.clean()


def test_with_drop_in_timeouts_acquire_and_release_wait_out_a_long_stall():
    world = World(1, timeouts=Timeouts.adaptive(patience_ms=5000).for_each_round())
    stall(world, 2500)
    hold, ms = timed(world, lambda: world.acquire(ttl_ms=6000))
    assert ms == 2500
    stall(world, 2500)
    assert timed(world, lambda: world.release(hold)) == (True, 2500)


def test_closing_does_not_wait_for_a_hung_minority():
    world = default(3)
    world.masters[2].stopped = True
    world.release(world.acquire(ttl_ms=TTL))
    assert world.engine.topology.unsettled
    assert world.engine.drain_ns == 50 * MS


@pytest.mark.parametrize("trip_ms", [80, 300, 900, 1200, 1900])
def test_a_distant_server_works_from_the_first_call(trip_ms):
    world = default(ready=False)
    world.masters[0].delay_ns = world.masters[0].connect_ns = trip_ms * MS
    hold = world.acquire(ttl_ms=TTL)
    assert timed(world, lambda: world.release(hold)) == (True, trip_ms)
    assert world.engine.topology.nodes[0].spare is None


def test_the_overdue_threshold_follows_latency_but_barely_rises_after_one_stall():
    world = default()
    connection = world.engine.topology.nodes[0].connection
    stall(world, 1500)
    world.acquire(b"stalled", TTL)
    assert connection.slow_ns < 70 * MS
    world.masters[0].delay_ns = 100 * MS
    for i in range(10):
        world.acquire(b"%d" % i, TTL)
    assert connection.slow_ns == 400 * MS
    world.masters[0].delay_ns = MS
    world.acquire(b"near", TTL)
    assert connection.slow_ns == 50 * MS


def locks(plan, *rest):
    """Wrap `plan`, the generator function that acquires one kind of lock.

    The returned function runs it in a simulated `World`, and returns whether it got the lock.
    """

    def call(world, wait_ns):
        request = Request(TTL, BY_RETRIES if wait_ns is None else wait_ns, fair=plan is acquire)
        try:
            result = world.run(plan(world.session, request, *rest))
        except NotAcquired:
            return False
        return isinstance(result, list) or (result is not None and result.state is HELD)

    return call


KINDS = pytest.mark.parametrize(
    "kind",
    [
        locks(acquire, b"k"),
        locks(acquire_read, b"k", b"k"),
        locks(acquire_permit, b"k", b"k", 2),
        locks(acquire_all, {b"k": b"k", b"l": b"l"}),
    ],
    ids=["fair", "reader", "permit", "group"],
)


@KINDS
@pytest.mark.parametrize("wait_ns", [0, None])
def test_a_short_stall_delays_acquiring_every_kind_of_lock_and_fails_none(kind, wait_ns):
    world = default()
    stall(world, 1500)
    assert timed(world, lambda: kind(world, wait_ns)) == (True, 1500)


@KINDS
@pytest.mark.parametrize("wait_ns", [0, None])
def test_acquiring_any_kind_of_lock_is_retried_when_the_connection_breaks(kind, wait_ns):
    world = default()
    world.masters[0].stopped = True
    after(world, 10, lambda: (world.cut(0), setattr(world.masters[0], "stopped", False)))
    locked, ms = timed(world, lambda: kind(world, wait_ns))
    assert locked is True
    assert ms <= 110


@KINDS
@pytest.mark.parametrize(("wait_ns", "limit_ms"), [(0, 2000), (None, 2000), (300 * MS, 300)])
def test_a_silent_server_fails_every_kind_of_lock_after_the_same_timeout(kind, wait_ns, limit_ms):
    world = default()
    world.masters[0].stopped = True
    error, ms = timed(world, lambda: kind(world, wait_ns))
    assert "lock b'k'" in str(error)
    assert limit_ms - 1 <= ms <= limit_ms + 50


def test_the_query_after_a_split_vote_ends_at_the_time_limit_of_the_call():
    world = default(3)
    world.plant(0)
    world.masters[2].stopped = True
    world.masters[1].delay_ns = 800 * MS
    after(world, 790, lambda: setattr(world.masters[0], "stopped", True))
    assert timed(world, lambda: world.acquire(ttl_ms=TTL)) == (None, 2000)


@pytest.mark.parametrize("trip_ms", range(40, 201, 10))
def test_a_refused_acquire_returns_none_even_if_the_split_vote_query_gets_errors(trip_ms):
    def refuse_query(words):
        return b"-ERR\r\n" if words[1] in (FINGERPRINT.sha, FINGERPRINT.text) else None

    world = default(3)
    for master in world.masters:
        master.answers["script"] = refuse_query
    for i in 0, 1:
        world.plant(i)
        world.masters[i].delay_ns = trip_ms * MS
    assert world.acquire(ttl_ms=TTL) is None


@pytest.mark.parametrize(
    ("trip_ms", "death_ms", "is_retried"),
    [(20, 1990, True), (1500, 2100, False), (1500, 2400, False)],
)
def test_servers_dying_during_a_split_vote_query_raise_noquorum_only_on_a_retry(
    trip_ms, death_ms, is_retried
):
    def kill_all():
        for i, master in enumerate(world.masters):
            master.up = False
            world.cut(i)

    world = default(3)
    world.plant(0)
    world.masters[2].stopped = True
    world.masters[1].delay_ns = trip_ms * MS
    after(world, 10, lambda: setattr(world.masters[0], "stopped", True))
    after(world, death_ms, kill_all)
    result, _ = timed(world, lambda: world.acquire(ttl_ms=TTL))
    assert isinstance(result, NoQuorum) if is_retried else result is None


def test_a_split_vote_is_not_retried_after_the_time_limit_of_the_call():
    world = default(3)
    world.plant(0)
    world.masters[2].stopped = True
    world.masters[0].delay_ns = world.masters[1].delay_ns = 100 * MS
    for ms in range(50, 3000, 100):  # simulate a rival that keeps retrying with new tokens
        after(world, ms, lambda ms=ms: world.plant(0, value=b"%040x" % ms))
    locked, ms = timed(world, lambda: bool(world.acquire(ttl_ms=TTL)))
    assert locked is False
    assert 2000 <= ms <= 2600


@KINDS
@pytest.mark.parametrize("wait_ns", [0, 30 * MS])
@pytest.mark.parametrize("hung", [False, True])
def test_a_split_vote_with_the_third_server_down_counts_as_contention_not_outage(
    kind, wait_ns, hung
):
    world = default(3)
    world.masters[2].stopped, world.masters[2].up = hung, hung
    if not hung:
        world.cut(2)
    for key in b"k", b"k:permit:0", b"k:permit:1":
        world.plant(0, key)
    locked, ms = timed(world, lambda: kind(world, wait_ns))
    assert locked is False
    assert ms < 2000


@KINDS
def test_a_stall_at_the_end_of_a_wait_for_a_held_lock_counts_as_contention(kind):
    world = default()
    for key in b"k", b"k:permit:0", b"k:permit:1":
        world.plant(0, key)
    after(world, 900, lambda: stall(world, 500))
    locked, ms = timed(world, lambda: kind(world, 1000 * MS))
    assert locked is False
    assert 999 <= ms <= 1050


@KINDS
def test_server_silence_for_most_of_a_wait_raises_noquorum(kind):
    """The rival's keys expire during the stall, so reporting the lock as held would be wrong."""
    world = default()
    for key in b"k", b"k:permit:0", b"k:permit:1":
        world.plant(0, key, ms=600)
    after(world, 100, lambda: stall(world, 5000))
    error, _ = timed(world, lambda: kind(world, 1500 * MS))
    assert isinstance(error, NoQuorum)
