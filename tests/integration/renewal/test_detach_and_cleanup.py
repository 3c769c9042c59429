"""Extensions and background work after a lock has been detached or has ended."""

from contextlib import nullcontext

import pytest
from support.fakes import RESET
from support.helpers import HOUR, all_have, are_clean, eventually, pttls_of

from redlock_fast import NoQuorum
from redlock_fast._protocol import scripts
from redlock_fast._protocol.round import rules


def test_a_delayed_extension_cannot_shorten_an_adopted_lock(client, masters, make_client):
    lock = client.acquire("a", 5000)
    assert lock.extend()
    eventually(lambda: masters[0].command("GET", "a"))
    old = masters[0].command("GET", "a")
    token = lock.detach()
    assert lock.token == token
    all_have(masters, "a", token)
    assert all(0 < pttl <= 5000 for pttl in pttls_of(masters, "a"))
    with make_client(masters).adopted_lock("a", token, HOUR) as adopted:
        for master in masters:
            assert master.command("EVAL", scripts.EXTEND.text, 1, "a", old, 5000) == 0
        assert adopted.release()


def test_detach_releases_the_lock_and_raises_if_the_token_cannot_be_replaced(client, masters):
    lock = client.acquire("a", HOUR, renew=True)
    for master in masters:
        master.command("ACL", "SETUSER", "default", "-set")
    with pytest.raises(NoQuorum, match="cannot transfer lock 'a', so it is released"):
        lock.detach()
    assert not lock.held
    eventually(lambda: are_clean(masters))


def test_detach_keeps_a_token_that_the_program_has_read(client):
    lock = client.acquire("a", 5000, renew=True)
    token = lock.token
    assert lock.extend()
    assert lock.detach() == token
    with client.adopted_lock("a", token, 5000) as adopted:
        assert adopted.extend()
        assert adopted.detach() == token


def test_ended_blocks_are_removed_from_the_renewal_schedule(client):
    for _ in range(300):
        with client.lock("a", HOUR) as lock:
            assert lock.extend()
    assert client._session.schedule.size < 100


@pytest.mark.extra
def test_an_idle_client_stops_restoring_counters_that_no_server_has(masters, make_client):
    client = make_client(masters, quarantine=True, max_ttl=1000)
    assert client.acquire("a", 1000, wait=20_000).release()
    eventually(lambda: client._session.due_ns() == rules.FOREVER)


@pytest.mark.parametrize("is_adopted", [False, True])
def test_detach_replaces_a_known_token_if_an_extension_was_lost(
    masters, make_client, make_proxy, is_adopted
):
    master, proxy = masters[0], make_proxy(masters[0])
    client = make_client([proxy])
    lock = client.acquire("a", 5000)
    old = lock.token

    def lose_once(data):
        proxy.up.change = None
        return RESET

    with client.adopted_lock("a", lock.detach(), 5000) if is_adopted else nullcontext(lock) as lock:
        assert lock.extend()
        master.command("ACL", "SETUSER", "default", "-client")  # as behind a proxy: no CLIENT KILL
        proxy.up.change = lose_once
        assert lock.extend()
        token = lock.detach()
    with make_client([master]).adopted_lock("a", token, HOUR) as adopted:
        assert master.command("EVAL", scripts.EXTEND.text, 1, "a", old, 5000) == 0
        assert master.command("PTTL", "a") > 5000
        assert adopted.release()
