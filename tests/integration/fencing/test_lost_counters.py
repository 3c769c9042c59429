"""The advice of docs/guides/quarantine.md for lost counters: the fault, then the remedy."""

import os
import subprocess
import sys

import pytest
from support.helpers import eventually, outcomes

from redlock_fast import NoQuorum

pytestmark = pytest.mark.slow

TTL = 1000


def attempt(client):
    """Return a fencing token, or else the servers' outcomes."""
    try:
        with client.lock("res", TTL, fence=True) as lock:
            return lock.fence
    except NoQuorum as error:
        return outcomes(error)


def next_token(client):
    with client.lock("res", TTL, wait=20_000, fence=True) as lock:
        return lock.fence


def await_uncounted(client, servers):
    """Wait until the quarantines of these servers have begun and ended."""

    def is_over(server):
        return server.keys() == [b"redlock_fast:history", b"redlock_fast:run"]

    eventually(lambda: "UNCOUNTED" in attempt(client) and all(map(is_over, servers)), 20)


@pytest.fixture
def make(make_client):
    return lambda servers, **more: make_client(servers, quarantine=True, **{"max_ttl": TTL} | more)


@pytest.fixture
def run(tmp_path):
    """Runs a command of `redlock-fast` with the clients' settings, and returns its output."""

    def run(command, servers, max_ttl=TTL):
        config = tmp_path / "locks.toml"
        config.write_text(f"masters = {servers.urls}\nmax_ttl = {max_ttl}")
        words = [sys.executable, "-m", "redlock_fast", command, "--config", config]
        env = os.environ | {"REDLOCK_MASTERS": ""}
        return subprocess.run(words, env=env, stdout=subprocess.PIPE, text=True, check=False).stdout

    return run


@pytest.mark.parametrize(("count", "restarted"), [(1, 1), (3, 2), (3, 3)])
def test_after_uncounted_only_enroll_brings_the_tokens_back(
    make, make_local_masters, run, count, restarted
):
    servers = make_local_masters(count)
    client = make(servers)
    client.enroll()
    before = next_token(client)
    for i in range(restarted):
        servers.restart(i)
    await_uncounted(client, list(servers)[:restarted])

    assert "UNCOUNTED" in attempt(make(servers, fence_from_clock=True))
    assert client.acquire("unfenced", TTL, wait=20_000)

    assert "in quarantine" not in run("masters", servers)
    run("enroll", servers)
    # A new client has only its clock, while the old one remembers its last token.
    assert before < next_token(make(servers)) < next_token(client)


def test_one_client_without_fence_from_clock_defeats_it_by_connecting_first(
    make, make_local_masters
):
    servers = make_local_masters(1)
    with make(servers, fence_from_clock=True) as client:
        assert next_token(client)
    servers.restart(0)
    make(servers)
    await_uncounted(make(servers, fence_from_clock=True), servers)


def test_enroll_during_the_quarantine_of_all_servers_grants_a_held_lock_again(
    make, make_local_masters, run
):
    """This is why the page says to wait for the end of the quarantine."""
    servers = make_local_masters(1)
    holder = make(servers, max_ttl=60_000)
    holder.enroll()
    lock = holder.acquire("res", 60_000)
    servers.restart(0)
    other = make(servers, max_ttl=60_000)
    assert attempt(other) == ["QUARANTINED"]
    assert "in quarantine for another" in run("masters", servers, 60_000)

    other.enroll()
    assert other.acquire("res", 60_000, wait=20_000)
    assert lock.held


def test_a_change_of_max_ttl_loses_the_counters_until_enroll(make, make_local_masters):
    servers = make_local_masters(1)
    with make(servers) as client:
        client.enroll()
        before = next_token(client)
    servers[0].command("DEL", "redlock_fast:run")
    client = make(servers, max_ttl=TTL + 1)
    await_uncounted(client, servers)

    client.enroll()
    assert next_token(client) > before


def test_after_a_flush_plain_locks_return_without_any_action(make, make_local_masters):
    servers = make_local_masters(1)
    client = make(servers)
    client.enroll()
    next_token(client)
    servers.flush(0)
    assert attempt(client) in (["UNMARKED"], ["QUARANTINED"])
    assert client.acquire("res", TTL, wait=20_000)
