"""Waiting clients form a queue on the servers, and get the lock in that order."""

import contextlib
import math
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest
import redis
from support.facades import HANG_S, Tasks
from support.helpers import HOUR, Monitor, are_clean, eventually, in_time, ms, occupy, vacate

from redlock_fast import ClosedError, NoQuorum, NotAcquired

NAME = "lock:job"
QUEUE = f"{NAME}:redlock-queue"
# The longest time for which dead or paused waiters may delay the rest of the queue. Their entries
# expire after 2 s, the others check every 0.6 s, and the sum is rounded up.
LEASE_MS = 3000
# ACL rules that suffice for plain locks, but lack TIME and PSETEX, which the wait queue needs.
LEAST = "~lock:* +set +get +del +pexpire +eval +evalsha"
OPTIONAL = "+info +client|id +client|kill +client|setname &lock:* +publish +subscribe +unsubscribe"
ACLS = pytest.mark.parametrize("acl", [LEAST, f"{LEAST} {OPTIONAL}"], ids=["least", "optional"])
FAIR = pytest.mark.parametrize("fair", [False, True])


def entries(master):
    """Return the entries of the master's queue, which are the lines after its header."""
    return (master.command("GET", QUEUE) or b"").splitlines()[1:]


def await_entries(masters, count, seconds=HANG_S):
    eventually(lambda: all(len(entries(master)) == count for master in masters), seconds)


def hold(api, masters):
    lock = api.call(api.client(masters).acquire, NAME, HOUR)
    eventually(lambda: all(master.command("EXISTS", NAME) for master in masters))
    return lock


class Waiters:
    """New clients that join the queue one after the other, and release the lock at once."""

    def __init__(self, api, masters, count, ahead=0, **options):
        self.served, self.futures = [], []
        for i in range(count):
            context = api.client(masters).lock(NAME, HOUR, wait=math.inf, **options)
            self.futures.append(api.start(api.within, context, lambda i=i: self.served.append(i)))
            await_entries(masters, ahead + i + 1)

    def order(self, seconds=HANG_S):
        for future in self.futures:
            future.result(seconds)
        return self.served


@contextlib.contextmanager
def waiting_process(masters, clients):
    program = f"""if True:
        import math, sys, threading, redlock_fast
        def work():
            with redlock_fast.Redlock(sys.argv[1:], master_timeout=5000) as client:
                client.acquire({NAME!r}, 60_000, wait=math.inf).release()
                done.append(1)
        done, threads = [], [threading.Thread(target=work) for _ in range({clients})]
        for thread in threads: thread.start()
        for thread in threads: thread.join()
        sys.exit({clients} - len(done))
    """
    with subprocess.Popen([sys.executable, "-c", program, *masters.urls]) as process:
        try:
            await_entries(masters, clients)
            yield process
        finally:
            process.kill()


def restricted(masters, acl):
    rules = f"reset resetchannels on >secret {acl}"
    for master in masters:
        master.command("ACL", "SETUSER", "locks", *rules.split())
    return [url.replace("//", "//locks:secret@") for url in masters.urls]


@FAIR
@pytest.mark.parametrize("servers", [1, 3])
def test_clients_are_served_in_order_and_no_key_remains(api, make_local_masters, servers, fair):
    masters = make_local_masters(servers)
    held = hold(api, masters)
    waiters = Waiters(api, masters, 5, fair=fair)
    api.call(held.release)
    assert waiters.order() == [0, 1, 2, 3, 4]
    eventually(lambda: are_clean(masters), in_time(0))


@pytest.mark.extra
@pytest.mark.parametrize("fault", ["flush", "kill", "expiry"])
def test_the_order_survives_the_failure_of_a_server_or_of_the_holder(api, masters, fault):
    held = hold(api, masters)
    waiters = Waiters(api, masters, 4)
    if fault == "expiry":
        api.call(held.extend, ms(50))
    else:
        getattr(masters, fault)(0)
        api.call(held.release)
    assert waiters.order() == [0, 1, 2, 3]
    masters.restart(0)  # otherwise each client's `close` would wait for the dead master


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "FLUSHALL", "SCRIPT FLUSH", "CLIENT KILL TYPE pubsub"])
def test_all_waiters_are_served_after_waiting_longer_than_a_queue_entry_lasts(api, masters, fault):
    held = hold(api, masters)
    waiters = Waiters(api, masters, 4)
    time.sleep(LEASE_MS / 1000)
    for master in masters if fault != "none" else ():
        master.command(*fault.split())
    api.call(held.release)
    order = waiters.order()
    assert (sorted(order) if fault == "FLUSHALL" else order) == [0, 1, 2, 3]


@FAIR
def test_a_client_that_releases_and_acquires_again_queues_behind_the_waiters(api, masters, fair):
    client = api.client(masters)
    held = api.call(client.acquire, NAME, HOUR)
    waiters = Waiters(api, masters, 3)
    eventually(lambda: all(m.command("PUBSUB", "NUMSUB", f"{NAME}:released")[1] for m in masters))
    api.call(held.release)
    assert api.call(client.acquire, NAME, HOUR, wait=HANG_S * 1000, fair=fair) is not None
    assert waiters.served == [0, 1, 2]


def test_a_waiter_that_got_the_lock_leaves_the_queue_while_it_still_holds_it(api, masters):
    lock = hold(api, masters)
    waiter = api.start(api.client(masters).acquire, NAME, HOUR, wait=math.inf)
    await_entries(masters, 1)
    api.call(lock.release)
    granted = waiter.result(HANG_S)
    await_entries(masters, 0, seconds=1)  # the entry would expire by itself after 2 s
    assert api.call(granted.release)


def test_acquiring_a_free_lock_with_a_wait_sends_only_one_set(api, masters):
    client = api.client(masters)
    with Monitor(masters[0]) as monitor:
        assert api.call(client.acquire, NAME, HOUR, wait=math.inf) is not None
        eventually(lambda: monitor.commands("SET"))
        # Ignore CLIENT commands, which only set up a connection.
        assert [words[0] for words in monitor.commands() if words[0] != b"CLIENT"] == [b"SET"]


def test_a_client_has_one_entry_for_all_its_callers(api, masters):
    held, client = hold(api, masters), api.client(masters)
    callers = [api.start(api.within, client.lock(NAME, wait=math.inf), list) for _ in range(5)]
    eventually(lambda: api.call(client.stats)["waiting"] == 5)
    await_entries(masters, 1)
    other = Waiters(api, masters, 1, ahead=1)
    api.call(held.release)
    assert [caller.result(HANG_S) for caller in callers] == [[]] * 5
    assert other.order() == [0]


def test_only_the_first_client_in_the_queue_sends_attempts(api, make_local_masters):
    masters = make_local_masters(1)
    held, blocks = hold(api, masters), []
    for i in range(4):  # each client has its own ttl, which identifies its SETs
        client = api.client(masters, retry_delay=10)
        blocks.append(api.block(client.lock(NAME, HOUR + i, wait=math.inf)))
        await_entries(masters, i + 1)
    with Monitor(masters[0]) as monitor:

        def senders():
            return [int(words[-1]) - HOUR for words in monitor.commands("SET")]

        eventually(lambda: len(senders()) >= 2)
        assert set(senders()) == {0}
        api.call(held.release)
        for block in blocks:
            block.leave()
        assert senders() == sorted(senders())


def test_a_fair_caller_does_not_take_a_free_lock_from_a_waiter(api, masters, make_proxy):
    occupy(masters, NAME)
    proxies = [make_proxy(master) for master in masters]
    client = api.client(masters)
    waiter = api.start(api.client(proxies).acquire, NAME, HOUR, wait=math.inf)
    await_entries(masters, 1)
    for proxy in proxies:
        proxy.up.holding = True
    vacate(masters, NAME)
    assert api.call(client.acquire, NAME, HOUR, wait=0, fair=True) is None
    for form in api.within, api.decorated:
        with pytest.raises(NotAcquired):
            api.call(form, client.lock(NAME, wait=20, fair=True), pytest.fail)
    for proxy in proxies:
        proxy.heal()
    assert api.call(waiter.result(HANG_S).release)
    eventually(lambda: are_clean(masters))
    assert api.call(client.acquire, NAME, HOUR, wait=0, fair=True) is not None


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
def test_a_fair_lock_is_never_handed_over_locally(api, masters, first, second):
    client = api.client(masters)
    lock = api.call(client.acquire, NAME, HOUR, fair=first)
    waiter = api.start(client.acquire, NAME, HOUR, wait=math.inf, fair=second)
    eventually(lambda: api.call(client.stats)["waiting"])
    api.call(lock.release)
    assert waiter.result(HANG_S) is not None
    assert api.call(client.stats)["handovers"] == 0


@FAIR
@pytest.mark.extra
def test_a_waiter_that_times_out_or_is_closed_removes_its_entry(api, masters, fair):
    occupy(masters, NAME)
    client = api.client(masters)
    assert api.call(client.acquire, NAME, HOUR, wait=50, fair=fair) is None
    await_entries(masters, 0, in_time(0))
    waiter = api.start(client.acquire, NAME, HOUR, wait=math.inf, fair=fair)
    await_entries(masters, 1)
    api.close(client)
    assert isinstance(waiter.exception(HANG_S), ClosedError)
    eventually(lambda: all(master.keys() == [NAME.encode()] for master in masters), in_time(0))


@FAIR
def test_cancelled_waiters_leave_the_queue_at_once(masters, fair):
    with Tasks() as api:
        held = hold(api, masters)
        waiters = Waiters(api, masters, 5, fair=fair)
        for i in 3, 1, 0:
            assert waiters.futures.pop(i).cancel()
        await_entries(masters, 2, in_time(0))
        api.call(held.release)
        assert waiters.order(in_time(0)) == [2, 4]


@pytest.mark.extra
@pytest.mark.parametrize("fate", ["SIGSTOP", pytest.param("SIGKILL", marks=pytest.mark.slow)])
def test_paused_or_dead_waiters_delay_the_queue_by_one_entry_expiry_in_total(api, masters, fate):
    held = hold(api, masters)
    with waiting_process(masters, 5) as process:
        waiters = Waiters(api, masters, 2, ahead=5)
        process.send_signal(signal.Signals[fate])
        halted = psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE
        eventually(lambda: psutil.Process(process.pid).status() in halted)
        # A round trip, so that any last SET of the halted process has run.
        assert all(master.command("PING") for master in masters)
        api.call(held.release)
        assert waiters.order(in_time(LEASE_MS)) == [0, 1]
        if fate == "SIGSTOP":
            process.send_signal(signal.SIGCONT)
            assert process.wait(HANG_S) == 0
    eventually(lambda: are_clean(masters), in_time(LEASE_MS))


@pytest.mark.slow
def test_the_queue_of_dead_waiters_expires(masters):
    occupy(masters, NAME)
    with waiting_process(masters, 3):
        pass
    vacate(masters, NAME)
    eventually(lambda: not any(m.command("EXISTS", QUEUE) for m in masters), in_time(LEASE_MS))


@FAIR
@pytest.mark.extra
def test_a_users_key_with_the_name_of_the_queue_is_unchanged(api, make_local_masters, fair):
    (master,) = masters = make_local_masters(1)
    holder, client = api.client(masters), api.client(masters)
    for command, *value in ("SET", "text"), ("SET", ""), ("ZADD", 1, "a"), ("RPUSH", "a"):
        master.command("DEL", QUEUE)
        master.command(command, QUEUE, *value)
        before = master.command("DUMP", QUEUE)
        held = api.call(holder.acquire, NAME, HOUR, wait=5000)
        assert api.call(client.acquire, NAME, HOUR, wait=20, fair=fair) is None
        waiter = api.start(api.within, client.lock(NAME, wait=math.inf, fair=fair), list)
        eventually(lambda: api.call(client.stats)["waiting"])
        api.call(held.release)
        waiter.result(HANG_S)
        assert (master.command("DUMP", QUEUE), master.command("PTTL", QUEUE)) == (before, -1)


@ACLS
@pytest.mark.extra
def test_waiting_works_without_repeated_denials_if_the_acl_forbids_the_queue(api, masters, acl):
    urls = restricted(masters, acl)
    holder, client = api.client(urls), api.client(urls, retry_delay=10)

    def denials_after(names):
        for name in names:
            held = api.call(holder.acquire, f"lock:{name}", HOUR)
            waiter = api.start(api.within, client.lock(f"lock:{name}", wait=math.inf), list)
            eventually(lambda: api.call(client.stats)["waiting"])
            api.call(held.release)
            waiter.result(HANG_S)
        return sum(row[1] for row in masters[0].command("ACL", "LOG", 1000))

    at_first = denials_after("abcde")
    assert denials_after(range(15)) - at_first < 5
    eventually(lambda: are_clean(masters))


@ACLS
@pytest.mark.parametrize("wait", [0, math.inf])
def test_a_fair_acquire_raises_no_quorum_if_the_acl_forbids_the_queue(api, masters, acl, wait):
    client = api.client(restricted(masters, acl))
    with pytest.raises(NoQuorum, match="NOPERM"):
        api.start(client.acquire, NAME, HOUR, wait=wait, fair=True).result(HANG_S)
    with pytest.raises(NoQuorum, match="NOPERM"):
        api.start(api.within, client.lock(NAME, wait=wait, fair=True), pytest.fail).result(HANG_S)
    assert api.call(client.acquire, NAME, HOUR, wait=0) is not None


@pytest.mark.extra
@pytest.mark.parametrize("rival", ["redis-py", "without permission"])
def test_a_client_that_does_not_queue_neither_overlaps_with_queued_clients_nor_starves(
    api, make_local_masters, rival
):
    masters = make_local_masters(1)
    inside, stop, turns = threading.Lock(), threading.Event(), [0] * 4

    def work(i):
        assert inside.acquire(blocking=False), "two holders"
        time.sleep(0.001)
        turns[i] += 1
        inside.release()

    def loop(i, client):
        while not stop.is_set():
            if isinstance(client, redis.Redis):
                with client.lock(NAME, timeout=60, sleep=0.005):
                    work(i)
            else:
                api.call(api.within, client.lock(NAME, wait=math.inf), lambda: work(i))
            if client is outsider:
                # The outsider's release notifies nobody, so give the others time to poll.
                time.sleep(0.001)

    with redis.Redis.from_url(masters[0].url) as outsider:
        if rival != "redis-py":
            outsider = api.client(restricted(masters, LEAST), retry_delay=10)
        clients = [api.client(masters, retry_delay=20) for _ in range(3)] + [outsider]
        threads = [threading.Thread(target=loop, args=row) for row in enumerate(clients)]
        for thread in threads:
            thread.start()
        try:
            eventually(lambda: min(turns) >= 10, HANG_S)
        finally:
            stop.set()
            for thread in threads:
                thread.join()
