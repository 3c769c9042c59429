"""`adopted_lock` admits one adopter of a token at a time."""

import asyncio
import contextlib
import math
import queue
import random
import signal
import sys
import time
from ctypes import PyDLL

import pytest
from support.facades import HANG_S
from support.helpers import (
    HOUR,
    WITH_MAY_LEAK,
    all_have,
    are_clean,
    eventually,
    in_child,
    ms,
    run_script,
    vacate,
)
from support.interrupts import ignore_in_other_finalizers

import redlock_fast.asyncio
from redlock_fast import ClosedError, LockEnded, LockLost, NoQuorum, NotAcquired, Redlock
from redlock_fast.testing import LocalCluster, lose

NAME, CLAIM = "lock:job", "lock:job:adopter"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def detached(api, client, name=NAME):
    return api.call(api.call(client.acquire, name, HOUR, wait=HANG_S * 1000).detach)


def adopt(api, client, token, body=lambda: "done", **options):
    return api.call(api.within, client.adopted_lock(NAME, token, HOUR, **options), body)


def check_one_adopter(api, one, other):
    token = detached(api, one)
    block = api.block(other.adopted_lock(NAME, token, HOUR))
    assert (block.lock.resource, block.lock.token, block.lock.ttl) == (NAME, token, HOUR)
    for client in one, other:
        with pytest.raises(NotAcquired) as refused:
            adopt(api, client, token, pytest.fail, wait=0)
        assert refused.value.resource == NAME
    waiter = api.block(one.adopted_lock(NAME, token, HOUR, wait=math.inf))
    eventually(lambda: api.call(one.stats)["waiting"])
    block.leave()
    with pytest.raises(LockEnded) as ended:
        waiter.leave()
    assert ended.value.resource == NAME
    assert not waiter.entered.done()
    assert not block.lock.lost
    assert [api.call(client.stats)["lost"] for client in (one, other)] == [0, 0]


def test_a_duplicate_is_refused_during_the_block_and_after_it(api, masters):
    check_one_adopter(api, api.client(masters), api.client(masters))
    eventually(lambda: are_clean(masters))


def test_it_needs_only_the_least_permissions(api, server):
    rules = "~lock:* +set +get +del +pexpire +eval +evalsha"
    server.command("ACL", "SETUSER", "app", "reset", "on", ">secret", *rules.split())
    url = f"redis://app:secret@127.0.0.1:{server.port}"
    check_one_adopter(api, api.client([url]), api.client([url]))
    assert server.keys() == []


@pytest.mark.extra
def test_on_a_cluster_the_second_lock_outlasts_a_release_that_is_not_awaited(api):
    with LocalCluster(3, args=["--cluster-node-timeout", "60000"]) as cluster:
        one, other = (api.client([cluster], confirm_release=False) for _ in range(2))
        check_one_adopter(api, one, other)
        block = api.block(one.adopted_lock(NAME, detached(api, one), HOUR))
        assert block.lock.held
        nodes = {key.decode(): n for n in cluster.nodes for key in n.command("KEYS", "*")}
        assert nodes[NAME] is not nodes[CLAIM]
        nodes[NAME].pause()
        try:
            block.leave()
            assert api.call(other.acquire, CLAIM, HOUR, wait=200) is None
        finally:
            nodes[NAME].resume()
        eventually(lambda: not nodes[NAME].command("GET", NAME))


@pytest.mark.parametrize("name", [NAME, NAME.encode()])
def test_both_keys_have_the_prefix_and_the_second_has_a_ttl_of_at_most_10_s(api, server, name):
    client = api.client([server], prefix="app:")
    block = api.block(client.adopted_lock(name, detached(api, client, name), HOUR))
    assert 0 < block.lock.remaining() <= 10_000
    assert sorted(server.keys()) == [b"app:lock:job", b"app:lock:job:adopter"]
    assert server.command("PTTL", "app:" + CLAIM) <= 10_000 < server.command("PTTL", "app:" + NAME)
    block.leave()
    assert server.keys() == []


@pytest.mark.parametrize("confirm", [True, False])
def test_simultaneous_deliveries_run_the_job_once(api, masters, confirm):
    def deliver(client, token):
        return api.start(api.within, client.adopted_lock(NAME, token, HOUR), lambda: None)

    clients = [api.client(masters, confirm_release=confirm) for _ in range(2)]
    for _ in range(20):
        token = detached(api, clients[0])
        errors = [call.exception(HANG_S) for call in [deliver(c, token) for c in clients * 2]]
        assert errors.count(None) == 1
        assert all(isinstance(each, NotAcquired | LockEnded | None) for each in errors)


def test_a_body_that_raises_releases_the_lock(api, server):
    client = api.client([server])
    with pytest.raises(ZeroDivisionError):
        adopt(api, client, detached(api, client), lambda: 1 / 0)
    assert server.keys() == []


def test_an_expired_token_gets_not_acquired_while_a_later_one_is_adopted(api, server):
    client = api.client([server])
    expired = detached(api, client)
    vacate([server], NAME)
    block = api.block(client.adopted_lock(NAME, detached(api, client), HOUR))
    assert block.lock.held
    with pytest.raises(NotAcquired):
        adopt(api, client, expired, pytest.fail, wait=0)
    block.leave()
    with pytest.raises(LockEnded):
        adopt(api, client, expired, pytest.fail)


def test_a_block_can_pass_its_lock_on(api, server):
    client = api.client([server], owner=True)
    block = api.block(client.adopted_lock(NAME, detached(api, client), HOUR))
    token = api.call(block.lock.detach)
    with pytest.raises(NotAcquired):
        adopt(api, client, token, wait=0)
    block.leave()
    assert server.keys() == [NAME.encode()]
    assert api.call(api.decorated, client.adopted_lock(NAME, token, HOUR), lambda: 7) == 7
    assert server.keys() == []


@pytest.mark.timing
def test_both_locks_are_renewed_until_max_hold_even_if_the_block_hangs(api, server):
    client, told = api.client([server]), queue.Queue()
    options = {"max_hold": 1500, "on_lost": lambda lock, reason: told.put(reason)}
    options |= {"cancel": False} if api.module is redlock_fast.asyncio else {}
    block = api.block(client.adopted_lock(NAME, detached(api, client), ms(500), **options))
    assert not api.call(block.lock.wait_lost, 1000)
    assert len(server.keys()) == 2
    assert told.get(timeout=HANG_S) == "expired"
    eventually(lambda: server.keys() == [])
    with pytest.raises(LockLost, match="max_hold"):
        block.leave()
    assert api.call(client.stats)["lost"] == 1


@pytest.mark.extra
@pytest.mark.timing
def test_a_block_that_hangs_after_detach_does_not_keep_the_next_adopter_out(api, server):
    client = api.client([server])
    block = api.block(client.adopted_lock(NAME, detached(api, client), 1000))
    assert api.call(block.lock.extend, HOUR)
    assert adopt(api, api.client([server]), api.call(block.lock.detach), wait=5000) == "done"
    block.leave()
    assert api.call(client.stats)["lost"] == 0


ENDS = {
    "release": lambda client, lock: lock.release(),
    "unconfirmed": lambda client, lock: lock.release(confirm=False),
    "release_many": lambda client, lock: client.release_many([lock]),
    "release_token": lambda client, lock: client.release_token(NAME, lock.token),
    "stop_renewal": lambda client, lock: client.stop_renewal(lock),
}


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.parametrize("end", ENDS.values(), ids=ENDS)
def test_a_block_that_goes_on_after_its_lock_does_not_keep_the_next_job_out(api, server, end):
    client = api.client([server])
    options = {"cancel": False} if api.module is redlock_fast.asyncio else {}
    first = api.block(client.adopted_lock(NAME, detached(api, client), 1000, **options))
    api.call(end, client, first.lock)
    second = api.block(client.adopted_lock(NAME, detached(api, client), HOUR, wait=5000))
    assert second.lock.held
    assert api.call(client.stats)["lost"] == first.lock.lost
    with pytest.raises(LockLost) if first.lock.lost else contextlib.nullcontext():
        first.leave()
    assert server.command("EXISTS", NAME, CLAIM) == 2
    second.leave()
    assert server.command("EXISTS", NAME, CLAIM) == 0


@pytest.mark.parametrize("is_adopted", [True, False])
def test_after_stop_renewal_release_token_cancels_only_an_adopted_block(server, is_adopted):
    async def main():
        async with redlock_fast.asyncio.Redlock(server.url) as client:
            context = client.lock(NAME)
            if is_adopted:
                token = await (await client.acquire(NAME, HOUR)).detach()
                context = client.adopted_lock(NAME, token, HOUR)
            with pytest.raises(LockLost):
                async with context as lock:
                    client.stop_renewal(lock)
                    await client.release_token(NAME, lock.token)
                    await asyncio.sleep(0.05)
                    finished.append(True)

    finished = []
    asyncio.run(main())
    assert bool(finished) is not is_adopted
    eventually(lambda: are_clean([server]))


def test_release_many_waits_for_an_adopted_lock_as_release_does(api, server):
    client = api.client([server], confirm_release=False)
    plain = api.call(client.acquire, "plain", HOUR)
    lock = api.block(client.adopted_lock(NAME, detached(api, client), HOUR)).lock
    vacate([server], NAME)  # only a call that waits can learn of this
    assert api.call(client.release_many, [plain, lock]) == [True, False]


def test_the_second_lock_is_renewed_for_as_long_as_the_program_keeps_the_first(server, caplog):
    with Redlock(server.url) as client:
        token = client.acquire(NAME, HOUR).detach()
        lock = client.adopted_lock(NAME, token, HOUR).__enter__()  # this drops the context
        assert lock.held
        assert not caplog.messages
        del lock
        assert len(caplog.messages) == 2
        assert all("was dropped without a release" in each for each in caplog.messages)


@pytest.mark.parametrize("how", ["deleted", "lose"])
def test_the_loss_of_the_second_lock_is_reported_and_leaves_the_key(api, server, how):
    client, told = api.client([server]), queue.Queue()
    token = detached(api, client)
    block = api.block(client.adopted_lock(NAME, token, HOUR, on_lost=lambda *a: told.put(a)))
    assert block.lock.held
    if how == "lose":
        api.call(lose, client, CLAIM)
    else:  # a grant of the second lock proves the loss at once
        vacate([server], CLAIM)
        assert api.call(api.call(client.acquire, CLAIM, HOUR, wait=0).release)
    assert block.lock.lost
    assert told.get(timeout=HANG_S) == (block.lock, "foreign")
    assert not api.call(block.lock.release)
    with pytest.raises(LockLost, match="second lock") as raised:
        block.leave()
    assert (raised.value.resource, raised.value.reason) == (NAME, "foreign")
    assert adopt(api, client, token) == "done"


def test_a_loss_of_the_second_lock_that_only_its_release_shows_is_raised(api, server):
    client = api.client([server])
    with pytest.raises(LockLost, match="second lock") as raised:
        adopt(api, client, detached(api, client), lambda: vacate([server], CLAIM))
    assert raised.value.resource == NAME


def test_lose_ends_both_locks_with_the_block(api, server):
    client = api.client([server])
    block = api.block(client.adopted_lock(NAME, detached(api, client), HOUR))
    api.call(lose, block.lock)
    with pytest.raises(LockLost, match="'lock:job' was lost: its key"):
        block.leave()
    eventually(lambda: server.keys() == [])


@pytest.mark.timing
def test_held_does_not_lag_and_no_call_changes_the_key_once_the_second_lock_has_expired(server):
    # With this interval, no other thread runs between the end of the sleep and the checks.
    interval = sys.getswitchinterval()
    with Redlock(server.url) as client:
        token = client.acquire(NAME, HOUR).detach()
        with pytest.raises(LockLost) as raised, client.adopted_lock(NAME, token, ms(500)) as lock:
            assert lock.extend(HOUR)
            server.pause()
            sys.setswitchinterval(100)
            try:
                PyDLL(None).usleep(600_000)
                seen = lock.held, lock.lost, lock.remaining(), lock.release(), lock.extend()
            finally:
                sys.setswitchinterval(interval)
                server.resume()
    assert seen == (False, True, 0, False, False)
    assert raised.value.reason == "expired"
    all_have([server], NAME, token)


@pytest.mark.extra
def test_an_unconfirmed_release_leaves_the_second_lock_to_expire(api, server):
    client = api.client([server])
    block = api.block(client.adopted_lock(NAME, detached(api, client), HOUR))
    assert block.lock.held
    server.pause()
    try:
        block.leave()
    finally:
        server.resume()
    eventually(lambda: not block.lock.release_pending)
    assert server.keys() == [CLAIM.encode()]


def test_an_adoption_that_fails_leaves_the_token_valid(api, server):
    client = api.client([server])
    token = detached(api, client)
    server.command("ACL", "SETUSER", "default", "-pexpire")
    try:
        with pytest.raises(NoQuorum) as raised:
            adopt(api, client, token, pytest.fail)
    finally:
        server.command("ACL", "SETUSER", "default", "+pexpire")
    assert raised.value.resource == NAME
    assert adopt(api, client, token) == "done"


def test_a_block_outlasts_close_and_then_releases_both_locks(api, server):
    client = api.client([server])
    token = detached(api, client)
    block = api.block(client.adopted_lock(NAME, token, HOUR))
    assert block.lock.held
    api.close(client)
    with pytest.raises(ClosedError):
        adopt(api, client, token)
    assert block.lock.held
    block.leave()
    assert server.keys() == []


def test_a_forked_child_leaves_both_locks_alone(server):
    def child():
        assert not lock.held
        context.__exit__(None, None, None)

    with Redlock(server.url) as client:
        context = client.adopted_lock(NAME, client.acquire(NAME, HOUR).detach(), HOUR)
        with context as lock:
            in_child(child)
            assert len(server.keys()) == 2
    assert server.keys() == []


def test_a_context_that_is_used_as_a_lock_says_what_to_write(api, server):
    client = api.client([server])
    with pytest.raises(AttributeError, match=r"with \.\.\. as lock"):
        client.adopted_lock(NAME, "0" * 40, HOUR).release()
    with pytest.raises(ValueError, match="40 lower-case hex digits"):
        client.adopted_lock(NAME, "token", HOUR)
    assert not hasattr(client, "adopt")


@pytest.mark.parametrize("how", ["cancel", "cancel always", "close"])
def test_a_task_that_ends_at_any_step_leaves_no_second_lock(run, server, how):
    """The lock is released if the body has begun, and can otherwise be adopted again."""

    async def work(client, token, began):
        async with client.adopted_lock(NAME, token, HOUR):
            began.append(True)
            await asyncio.sleep(0)

    async def main():
        async with redlock_fast.asyncio.Redlock(server.url) as client:
            for steps in range(1000):
                token, began = await (await client.acquire(NAME, HOUR, wait=5000)).detach(), []
                coroutine = work(client, token, began)
                try:
                    for _ in range(steps):
                        if (future := coroutine.send(None)) is not None:
                            future._asyncio_future_blocking = False
                            await asyncio.wait([future])
                except StopIteration:
                    return steps
                with contextlib.suppress(asyncio.CancelledError):
                    future = None if how == "close" else coroutine.throw(asyncio.CancelledError)
                    while future is not None and how == "cancel always":
                        future.cancel()
                        future = coroutine.throw(asyncio.CancelledError)
                    while future is not None:
                        await asyncio.wait([future])
                        future = coroutine.send(None)
                coroutine.close()
                assert await (await client.acquire(CLAIM, HOUR, wait=2000)).release()
                assert await client.release_token(NAME, token) == (not began)
        return None

    assert run(main()) > 4


def test_a_signal_at_any_moment_leaves_no_second_lock(server, monkeypatch):
    class Rung(Exception):
        pass

    def ring(*_):
        if armed:
            armed.clear()
            raise Rung

    armed, draw = [], random.Random(1)
    ignore_in_other_finalizers(monkeypatch, Rung)
    before = signal.signal(signal.SIGALRM, ring)
    try:
        with Redlock(server.url) as client:
            for _ in range(500):
                token = client.acquire(NAME, HOUR, wait=5000).detach()
                began, context = False, client.adopted_lock(NAME, token, HOUR)
                try:
                    armed.append(True)
                    signal.setitimer(signal.ITIMER_REAL, draw.uniform(1e-6, 5e-4))
                    with context:
                        began = True
                    armed.clear()
                except Rung:
                    if WITH_MAY_LEAK:
                        context.__exit__(None, None, None)
                signal.setitimer(signal.ITIMER_REAL, 0)
                assert client.acquire(CLAIM, HOUR, wait=2000).release()
                assert not (client.release_token(NAME, token) and began)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_a_retry_runs_the_job_of_a_killed_worker(api, server):
    client = api.client([server])
    token = detached(api, client)
    killed = run_script(
        "import signal, sys, redlock_fast\n"
        "with redlock_fast.Redlock(sys.argv[1]).adopted_lock(*sys.argv[2:], 3_600_000):\n"
        "    signal.raise_signal(signal.SIGKILL)",
        *(server.url, NAME, token),
    )
    assert killed.returncode == -signal.SIGKILL
    with pytest.raises(NotAcquired):
        adopt(api, client, token, pytest.fail, wait=0)
    assert 0 < server.command("PTTL", CLAIM) <= 10_000
    server.command("PEXPIRE", CLAIM, 50)
    assert adopt(api, client, token, wait=5000) == "done"


def test_it_excludes_the_second_lock_that_programs_for_older_releases_take_by_hand(api, server):
    client, old = api.client([server]), api.client([server])
    token = detached(api, client)
    by_hand = api.block(old.lock(f"{NAME}:adopter", wait=0))
    assert by_hand.lock.held
    with pytest.raises(NotAcquired):
        adopt(api, client, token, pytest.fail, wait=0)
    by_hand.leave()
    assert api.block(client.adopted_lock(NAME, token, HOUR)).lock.held
    with pytest.raises(NotAcquired):
        api.block(old.lock(f"{NAME}:adopter", wait=0)).leave()


def test_an_adoption_whose_reply_is_read_too_late_leaves_the_key(run, server):
    """By then the second lock has expired too, and another adopter may have extended the key."""

    async def main():
        async with redlock_fast.asyncio.Redlock(server.url) as client:
            token = await (await client.acquire(NAME, HOUR)).detach()
            entering = asyncio.create_task(client.adopted_lock(NAME, token, 1000).__aenter__())
            while server.command("PTTL", NAME) > 1000:
                await asyncio.sleep(0)
            server.command("PEXPIRE", NAME, HOUR)
            time.sleep(1.1)
            with pytest.raises(NoQuorum):
                await entering
            async with client.adopted_lock(NAME, token, HOUR) as lock:
                assert lock.held

    run(main())
