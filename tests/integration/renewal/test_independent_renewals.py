"""A renewal that hangs does not keep other locks from being renewed."""

import threading

import pytest
from support.helpers import all_have, eventually, occupy, vacate


@pytest.mark.extra
def test_a_lock_that_loses_its_quorum_does_not_stop_the_renewal_of_another(
    masters, make_client, make_tls_front
):
    """Uses TLS, so that the test also runs with the TLS fallback.

    There, one thread renews all locks, and no backup thread can hide that it is stuck.
    """
    client = make_client([make_tls_front(master) for master in masters], master_timeout=2000)
    occupy([masters[2]], "bare")
    bare, good = (client.acquire(name, 2000, renew=True) for name in ("bare", "good"))
    all_have(masters, "good", good.token)
    assert client.owned(good)
    masters[1].pause()
    try:
        assert bare.wait_lost(10_000)
        assert not good.wait_lost(1000)
    finally:
        masters[1].resume()


@pytest.mark.extra
@pytest.mark.parametrize("renew", [False, True])
def test_a_new_lock_is_renewed_or_expires_on_time_while_another_renewal_hangs(
    api, masters, make_tls_front, renew
):
    client = api.client([make_tls_front(master) for master in masters], master_timeout=20_000)
    occupy([masters[2]], "bare")
    bare = api.call(client.acquire, "bare", 6000, renew=True)
    masters[1].pause()
    try:
        eventually(lambda: api.call(client.stats)["masters"][1]["in_flight"])
        assert api.call(bare.remaining)
        lost = threading.Event()
        new = api.call(client.acquire, "new", 1000, wait=1000)
        limit = {} if renew else {"max_hold": 1000}
        api.call(client.start_renewal, new, on_lost=lambda *_: lost.set(), **limit)
        assert lost.wait(2) is not renew
        assert (api.call(new.remaining) > 0) is renew
    finally:
        masters[1].resume()


@pytest.mark.extra
def test_one_undecided_renewal_does_not_delay_the_other_locks_of_its_batch(
    api, masters, make_tls_front
):
    client = api.client([make_tls_front(master) for master in masters], master_timeout=20_000)
    api.call(client.connect)
    evicted, good = api.call(client.acquire_many, ["evicted", "good"], 2000)
    all_have(masters, "good", good.token)
    vacate([masters[2]], "evicted")
    masters[1].pause()
    try:
        for lock in evicted, good:
            api.call(client.start_renewal, lock)
        assert api.call(evicted.wait_lost, 10_000)
        assert not api.call(good.wait_lost, 500)
    finally:
        masters[1].resume()
