"""The client reads what each stored format has put on the servers, or in a settings file.

Each format adds to the one before it. The keys and values here are literals, so that a change of
the package's constants fails these tests. Never edit one: add a format, and migrate the old data.
"""

import math
import re

import pytest
import redis
from support.command_line import cli  # noqa: F401
from support.facades import api_fixture  # noqa: F401
from support.helpers import HOUR, eventually

from redlock_fast import NoQuorum, NotAcquired, Redlock

TOKEN = "0123456789abcdef0123456789abcdef01234567"
QUEUE = "job:redlock-queue"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


@pytest.fixture
def stored(server):
    """A redis-py client, which writes the data as an earlier release did."""
    with redis.Redis.from_url(server.url, decode_responses=True) as client:
        yield client


def now_ms(stored):
    seconds, microseconds = stored.time()
    return seconds * 1000 + microseconds // 1000


def store_queue(stored, numbers):
    """Store a wait queue of writers with these numbers, whose leases last for an hour."""
    end = now_ms(stored) + 3_600_000
    lines = [f"{number:015}{number:024x}1 {end}\n" for number in numbers]
    stored.set(QUEUE, f"redlock_fast:queue {end}\n{''.join(lines)}", px=3_600_000)


def numbers_in_queue(stored):
    return [int(line[:15]) for line in stored.get(QUEUE).splitlines()[1:]]


def test_format_0_a_key_holds_the_token_of_its_lock(api, server, stored):
    stored.set("job", TOKEN, px=60_000)
    client = api.client([server])
    assert api.call(client.acquire, "job", HOUR, wait=0) is None
    lock = api.block(client.adopted_lock("job", TOKEN, HOUR)).lock
    assert (stored.get("job"), stored.pttl("job") > 60_000) == (TOKEN, True)
    assert api.call(lock.release)
    assert api.call(client.acquire, "job", HOUR).token == stored.get("job")


def test_format_1_the_keys_of_the_quarantine_and_of_fencing(server, stored):
    stored.set("redlock_fast:run", f"{stored.info()['run_id']} 60000")
    stored.set("redlock_fast:fence", 2**52)
    stored.set("redlock_fast:quarantine", "1", px=60_000)
    settings = {"quarantine": True, "max_ttl": 60_000, "retries": 0}
    with Redlock(server.url, **settings) as client, pytest.raises(NoQuorum, match="QUARANTINED"):
        client.acquire("job", 30_000)
    stored.delete("redlock_fast:quarantine")
    with Redlock(server.url, **settings) as client:
        assert client.acquire("job", 30_000, fence=True).fence == 2**52 + 1
    assert stored.get("redlock_fast:fence") == str(2**52 + 1)


def test_format_1_a_release_is_published_on_the_locks_channel(api, server, stored):
    client = api.client([server])
    lock = api.call(client.acquire, "job", HOUR)
    with stored.pubsub() as subscription:
        subscription.subscribe("job:released")
        assert subscription.get_message(timeout=5)["type"] == "subscribe"
        api.call(lock.release)
        assert subscription.get_message(timeout=5)["channel"] == "job:released"


def test_format_1_a_waiter_subscribes_to_the_locks_channel(api, server, stored):
    stored.set("job", TOKEN, px=3_600_000)
    waiting = api.start(api.client([server]).acquire, "job", HOUR, wait=math.inf)
    eventually(lambda: "job:released" in stored.pubsub_channels())
    stored.delete("job")
    stored.publish("job:released", "")
    assert waiting.result(20)


def test_format_1_the_settings_file(cli, server, stored):  # noqa: F811
    stored.set("job", TOKEN, px=60_000)
    file = "master_timeout = 5000\nretries = 2\nretry_delay = 100\nmax_ttl = 60000"
    status, found, _ = cli([server.url], "status", "job", "--json", file=file)
    assert (status, found["verdict"]) == (0, "held")


@pytest.mark.parametrize("was_replica", [False, True])
def test_format_2_the_history_key_shows_a_change_of_role(server, stored, was_replica):
    info = stored.info()
    replication_id = "f" * 40 if was_replica else info["master_replid"]
    stored.set("redlock_fast:run", f"{info['run_id']} 60000")
    stored.set("redlock_fast:history", f"{info['run_id']} {replication_id}")
    with Redlock(server.url, quarantine=True, max_ttl=60_000) as client:
        client.connect()
    assert stored.exists("redlock_fast:quarantine") == was_replica


@pytest.mark.parametrize(
    "numbers",
    [range(1, 3), range(1, 101), [*range(1, 65), 500]],
    ids=["format 2", "format 2, long", "format 3, bounded"],
)
def test_a_fair_caller_waits_behind_a_stored_queue(api, server, stored, numbers):
    store_queue(stored, numbers)
    waiting = api.start(api.client([server]).acquire, "job", HOUR, wait=math.inf, fair=True)
    eventually(lambda: numbers_in_queue(stored)[-1] == numbers[-1] + 1)
    assert numbers_in_queue(stored)[:2] == [1, 2]
    assert not stored.exists("job")
    stored.delete(QUEUE)
    assert waiting.result(20)


def test_format_2_each_permit_is_a_key(server, stored):
    stored.set("job:permit:0", TOKEN, px=60_000)
    with Redlock(server.url) as client, client.semaphore("job", 2, wait=0) as permit:
        assert stored.get("job:permit:1") == permit.token
        with pytest.raises(NotAcquired), client.semaphore("job", 2, wait=0):
            pass


def test_format_2_readers_are_a_sorted_set(server, stored):
    stored.zadd("job", {"redlock_fast": -1, TOKEN: now_ms(stored) + 60_000})
    stored.pexpire("job", 60_001)
    with Redlock(server.url) as client:
        assert client.acquire("job", HOUR, wait=0) is None
        with client.read_lock("job", wait=0) as lock:
            assert set(stored.zrange("job", 0, -1)) == {"redlock_fast", TOKEN, lock.token}
    assert stored.zrange("job", 0, -1) == ["redlock_fast", TOKEN]


def test_format_3_a_label_follows_the_token(api, server, stored):
    stored.set("job", f"{TOKEN} since=1767225600000 owner=web%201:42", px=60_000)
    client = api.client([server])
    holder = api.call(client.holder, "job")
    assert (holder.owner, holder.since.isoformat()) == ("web 1:42", "2026-01-01T00:00:00+00:00")
    assert api.call(client.release_token, "job", TOKEN)
    assert not stored.exists("job")


def test_format_3_prefix_and_owner_in_the_settings_file(cli, server, stored):  # noqa: F811
    stored.set("app:job", TOKEN, px=60_000)
    file = 'prefix = "app:"\nowner = "cron"'
    status, found, _ = cli([server.url], "status", "job", "--json", file=file)
    assert (status, found["key"]) == (0, "app:job")


@pytest.mark.parametrize("owner", [None, "web"])
def test_format_4_a_finished_job_has_a_mark_after_its_label(api, server, stored, owner):
    label = "since=1767225600000" + (f" owner={owner}" if owner else "")
    stored.set("job", f"{TOKEN} {label} finished=1767225601000", px=2 * HOUR)
    client = api.client([server], owner=owner)
    holder = api.call(client.holder, "job")
    assert (holder.owner, holder.finished.isoformat()) == (owner, "2026-01-01T00:00:01+00:00")
    context = client.try_lock("job", wait=HOUR, min_hold=2 * HOUR)
    assert api.call(api.decorated, context, pytest.fail) is None
    assert api.call(client.release_token, "job", TOKEN)
    api.call(api.decorated, context, list)
    written = r"[0-9a-f]{40} since=\d{13}" + (" owner=web" if owner else "") + r" finished=\d{13}"
    assert re.fullmatch(written, stored.get("job"))
