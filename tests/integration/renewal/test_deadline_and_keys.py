"""Keys last until the deadline that the holder sees. Renewal needs only a majority of servers."""

import ctypes
import time

import pytest
from support.facades import HANG_S
from support.helpers import HOUR, all_have, eventually, ms, pttls_of, vacate

from redlock_fast import NoQuorum


def keep_the_gil(seconds):
    """Stop all Python threads. Only the native renewer, a thread without the GIL, still runs."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


def is_held_safely(api, masters, lock):
    """Whether the lock is held. Fails if a quorum's keys expire before its deadline."""
    before = time.monotonic() + api.call(lock.remaining) / 1000
    pttl = sorted(pttls_of(masters, lock.resource))[len(masters) // 2]
    now = time.monotonic()
    remaining = api.call(lock.remaining)
    if remaining:
        assert min(before, now + remaining / 1000) <= now + pttl / 1000, lock
    return remaining > 0


def watch_until_lost(api, masters, *locks):
    eventually(lambda: not sum(is_held_safely(api, masters, lock) for lock in locks), HANG_S)


@pytest.mark.extra
@pytest.mark.parametrize("stalled", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_manual_extension_past_max_hold_lasts_exactly_its_ttl(api, masters, stalled):
    client = api.client(masters)
    locks = [api.block(client.lock(name, 1000, max_hold=1100)).lock for name in "ab"]
    locks.append(api.call(client.acquire, "c", 1000))
    api.call(client.start_renewal, locks[2], max_hold=1100)
    began = time.monotonic()
    assert api.call(locks[0].extend, 1500)
    assert api.call(client.extend_many, locks[1:], 1500) == [True, True]
    extended = time.monotonic()
    if stalled:
        keep_the_gil(1)

    def is_over(lock):
        now = time.monotonic()
        remaining = api.call(lock.remaining) / 1000
        assert time.monotonic() + remaining >= began + 1.45
        assert not remaining or now + remaining <= extended + 1.5
        return not is_held_safely(api, masters, lock)

    eventually(lambda: sum(map(is_over, locks)) == len(locks), HANG_S)


@pytest.mark.extra
def test_with_max_hold_keys_outlast_the_deadline_after_any_change_of_ttl_or_limit(api, masters):
    client = api.client(masters)
    locks = api.call(client.acquire_many, ["shorter", "undone", "limited", "restarted"], 1000)
    shorter, undone, limited, restarted = locks
    for lock in shorter, undone, restarted:
        api.call(client.start_renewal, lock, max_hold=1100)
    api.call(shorter.extend, ms(400))
    api.call(undone.extend, HOUR)
    api.call(undone.extend, ms(400))
    api.call(client.start_renewal, limited)
    api.call(client.start_renewal, limited, max_hold=1000)
    api.call(client.stop_renewal, restarted)
    api.call(restarted.extend, ms(800))
    api.call(client.start_renewal, restarted, max_hold=1000)
    watch_until_lost(api, masters, *locks)


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("then", ["nothing", "extend", "renew"])
def test_a_delayed_last_renewal_does_not_shorten_the_lock(
    api, masters, make_proxy, direction, then
):
    proxies = [make_proxy(master) for master in masters]
    ways = [getattr(proxy, direction) for proxy in proxies]
    client = api.client(proxies)
    lock = api.block(client.lock("job", 2000, max_hold=2400)).lock
    all_have(masters, "job", lock.token)
    for way in ways:
        way.holding = True
    # Wait until the proxies hold back two renewals or their replies: the regular one, and the one
    # that a backup thread (the native renewer) sends when half of the 2,000 ms ttl is left.
    eventually(lambda: api.call(lock.remaining) < 900)
    if then == "extend":
        extension = api.start(lock.extend, 2500)
    elif then == "renew":
        api.call(client.start_renewal, lock, max_hold=2500)
    for way in ways:
        way.holding = False
    watch_until_lost(api, masters, lock)
    if then == "extend":
        assert extension.result(HANG_S)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["down at the grant", "restarted", "deleted", "taken"])
def test_a_repaired_key_counts_for_the_quorum_of_native_renewals(api, masters, cause):
    if cause == "down at the grant":
        masters.kill(0)
    elif cause == "taken":
        masters[0].command("SET", "job", "rival")
    client = api.client(masters)
    lock = api.call(client.acquire, "job", 1500, renew=True)
    if cause in ("deleted", "taken"):
        eventually(lambda: masters[0].command("EXISTS", "job"))
        vacate([masters[0]], "job")
    else:
        masters.restart(0)
    all_have(masters, "job", lock.token)  # renewal alone must reconnect and restore the key
    masters.kill(1)
    renewals = api.call(client.stats)["extended"]
    eventually(lambda: api.call(client.stats)["extended"] >= renewals + 2)
    keep_the_gil(2)
    assert api.get(lock, "held")
    assert api.call(lock.release)


@pytest.mark.extra
@pytest.mark.case("C21")
def test_a_renewed_lock_survives_a_rolling_restart_without_data(api, masters):
    block = api.block(api.client(masters).lock("job", 1500))
    for master in masters:
        all_have(masters, "job", block.lock.token)
        master.restart()
    all_have(masters, "job", block.lock.token)
    block.leave()


@pytest.mark.slow
@pytest.mark.parametrize("keep_data", [True, False])
@pytest.mark.parametrize("traffic", ["plain locks", "batches", "renewal"])
def test_fences_grow_across_a_rolling_restart(api, masters, keep_data, traffic):
    settings = {"quarantine": True, "max_ttl": 1000}
    first = api.client(masters, **settings)
    api.call(first.enroll)
    before = api.call(first.acquire, "nightly", 1000, fence=True).fence
    api.close(first)
    client = api.client(masters, **settings)  # a new client, which knows no earlier fencing token
    renewed = api.call(client.acquire, "renewed", 1000, renew=traffic == "renewal")

    def has_counter(master):
        if traffic == "plain locks":
            api.call(api.call(client.acquire, "plain", 1000, wait=5000).release)
        elif traffic == "batches":
            locks = api.call(client.acquire_many, ["a", "b"], 1000, wait=5000)
            api.call(client.release_many, [lock for lock in locks if lock is not None])
        time.sleep(0.05)
        # With this master alone, a fenced acquire succeeds only once its quarantine has ended and
        # its counter is restored.
        probe = api.client([master], **settings)
        try:
            return api.call(probe.acquire, "probe", 1000, wait=0, fence=True) is not None
        except NoQuorum:
            return False
        finally:
            api.close(probe)

    for master in masters:
        master.restart(keep_data)
        eventually(lambda master=master: has_counter(master), 10)
        if traffic == "renewal":
            all_have(masters, "renewed", renewed.token)
    assert api.call(client.acquire, "nightly", 1000, wait=5000, fence=True).fence > before
