"""Split votes, where some servers grant an acquire and the others refuse it.

Even a caller that does not wait retries these, since the lock may have no holder. The tests also
count the commands that a refusal costs.
"""

import asyncio

import pytest
from support.helpers import HOUR, Monitor, are_clean, calls_of, eventually, occupy, refresh_stats

from redlock_fast import NotAcquired
from redlock_fast._protocol import scripts
from redlock_fast.asyncio import Redlock

BLOCKS = {
    "try_lock": lambda client: client.try_lock("job"),
    "lock": lambda client: client.lock("job", wait=0),
    "without retries": lambda client: client.lock("job"),
    "fair": lambda client: client.lock("job", wait=0, fair=True),
    "lock_all": lambda client: client.lock_all(["job", "other"], wait=0),
    "read_lock": lambda client: client.read_lock("job", wait=0),
}
QUERY = scripts.FINGERPRINT.sha, scripts.FINGERPRINT.text


def enters(api, context):
    try:
        return api.block(context).lock is not None
    except NotAcquired:
        return False


def commands_of(monitor):
    """Count the SETs that the monitored server received, and the queries for who holds the key."""
    queries = [words for words in monitor.commands("EVAL", "EVALSHA") if words[1] in QUERY]
    return len(monitor.commands("SET")), len(queries)


@pytest.fixture
def zones(masters, make_proxy):
    """Proxies that delay the first two masters' replies, as if only the third were nearby."""
    proxies = [make_proxy(master) for master in masters]
    for proxy in proxies[:2]:
        proxy.down.delay_ms = 30
    return proxies


@pytest.mark.parametrize("is_one_down", [False, True])
@pytest.mark.parametrize("block", BLOCKS)
def test_a_split_vote_is_retried(api, masters, zones, block, is_one_down):
    """Two rivals each have the key on one server, so nobody has a quorum.

    The proxies delete those keys when the refused client asks who holds the lock, so its retry
    wins.
    """
    for i in 0, 1:
        masters[i].command("SET", "job", f"{i}" * 40)

        def leave(data, master=masters[i]):
            if any(text in data for text in QUERY) and master.command("TTL", "job") == -1:
                master.command("DEL", "job")
            return data

        zones[i].up.change = leave
    if is_one_down:
        masters.kill(0)
    client = api.client(zones, retries=0)
    assert enters(api, BLOCKS[block](client))
    assert client.stats()["contended"] == 0


@pytest.mark.parametrize("is_one_down", [False, True])
@pytest.mark.parametrize("block", ["try_lock", "lock"])
def test_a_lock_on_all_live_servers_is_refused_in_one_round(api, masters, block, is_one_down):
    occupy(masters, "job")
    if is_one_down:
        masters.kill(0)
    client = api.client(masters)
    with Monitor(masters[1]) as monitor:
        assert not enters(api, BLOCKS[block](client))
        api.close(client)
        assert commands_of(monitor) == (1, 0)


@pytest.mark.parametrize(("is_one_down", "commands"), [(False, (1, 1)), (True, (2, 2))])
def test_a_lock_held_on_only_some_servers_is_refused_after_few_commands(
    api, masters, zones, is_one_down, commands
):
    """The rival's key is on two of three masters, one of which may be down."""
    occupy([masters[0], masters[1]], "job")
    if is_one_down:
        masters.kill(0)
    client = api.client(zones)
    with Monitor(masters[2]) as monitor:
        assert api.call(client.acquire, "job", HOUR, wait=0) is None
        assert commands_of(monitor) == commands
    stats = client.stats()
    assert (stats["contended"], stats["acquire_ms"]["count"]) == (1, 1)
    eventually(lambda: are_clean([masters[2]]))


def test_retries_of_a_split_vote_stop_when_no_server_grants(api, masters, zones):
    """A third rival takes the last free server before the second attempt.

    A caller that gets no grant stops, and leaves the retries to the rivals that got one.
    """
    for i in 0, 1:
        masters[i].command("SET", "job", f"{i}" * 40)

    def take(data):
        if any(text in data for text in QUERY):
            masters[2].command("SET", "job", "2" * 40)
        return data

    zones[0].up.change = take
    with Monitor(masters[1]) as monitor:
        client = api.client(zones)
        assert api.call(client.acquire, "job", HOUR, wait=0) is None
        api.close(client)
        assert commands_of(monitor) == (2, 1)


@pytest.mark.extra
@pytest.mark.versions
def test_acquire_returns_none_if_the_query_for_the_holder_fails(api, masters, zones):
    occupy([masters[0], masters[1]], "job")
    for proxy in zones:
        proxy.up.change = lambda data: data.replace(b"local held, hash", b"local held; hash")
    assert api.call(api.client(zones).acquire, "job", HOUR, wait=0) is None


@pytest.mark.parametrize("block", ["try_lock", "lock", "without retries", "batch"])
def test_a_refusal_by_the_only_server_costs_one_command(api, masters, block):
    occupy([masters[0]], "job")
    client = api.client([masters[0]], retries=0)
    with Monitor(masters[0]) as monitor:
        if block == "batch":
            assert api.call(client.acquire_many, ["job"], HOUR) == [None]
        else:
            assert not enters(api, BLOCKS[block](client))
        api.close(client)
        assert [words[0] for words in monitor.commands()] == [b"SET"]
    assert client.stats()["contended"] == 1


def test_a_refused_task_sends_its_deletes_before_its_loop_is_blocked(masters):
    async def main():
        async with Redlock(masters.urls) as client:
            await client.connect()
            masters.pause(2)
            assert await client.acquire("job", HOUR, wait=0) is None
            await asyncio.sleep(0)
            masters.resume(2)
            eventually(lambda: {"set", "del"} <= calls_of(masters[2]).keys())

    occupy([masters[0], masters[1]], "job")
    refresh_stats(masters)
    asyncio.run(main())
