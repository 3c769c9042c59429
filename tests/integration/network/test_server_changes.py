"""Failovers, upgrades, evicted scripts and ACLs, on real servers."""

import ctypes

import pytest
import redis
from support.helpers import Monitor, calls_of, eventually

from redlock_fast import NoQuorum
from redlock_fast._protocol.scripts import COUNT_KEY, HISTORY_KEY, QUARANTINE_KEY, RUN_KEY

# The ACL rules that the documentation has recommended.
MINIMAL = "~lock:* +set +get +del +pexpire +eval +evalsha"
OPTIONAL = f"{MINIMAL} +info +client|id +client|kill &lock:* +publish +subscribe +unsubscribe"
QUARANTINE = f"{MINIMAL} ~redlock_fast:* +mget +pttl +info"


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def as_user(server, rules):
    server.command("ACL", "SETUSER", "app", "reset", "resetchannels", "on", ">pw", *rules.split())
    return [server.url.replace("//", "//app:pw@")]


def denials(server):
    return sum(row[1] for row in server.command("ACL", "LOG", 1000))


def field(server, name):
    return server.command("INFO").partition(name + b":")[2].split()[0]


def test_a_server_demoted_and_promoted_again_is_quarantined(make_local_masters, make_client):
    server, other = make_local_masters(2)
    urls = as_user(server, QUARANTINE)
    make_client(urls, quarantine=True).enroll()
    # `enroll` has stored the server's replication ID in a key on `server`. Pause `other`, so that
    # replication cannot erase that key while `server` is its replica. The client must then detect
    # the change of role from the new replication ID alone.
    other.pause()
    server.command("REPLICAOF", "127.0.0.1", other.port)
    server.command("REPLICAOF", "NO", "ONE")
    with pytest.raises(NoQuorum, match="may have lost keys"):
        make_client(urls, quarantine=True).acquire("lock:a", 30_000)
    assert server.command("GET", COUNT_KEY) is None


@pytest.mark.parametrize("history", [None, "an-earlier-run 0123"])
def test_a_server_enrolled_by_an_older_version_keeps_its_vote_and_counter(
    server, make_client, history
):
    marker = field(server, b"run_id") + b" 60000"
    server.command("MSET", RUN_KEY, marker, COUNT_KEY, 2**52)
    if history:
        server.command("SET", HISTORY_KEY, history)
    client = make_client(as_user(server, QUARANTINE), quarantine=True, max_ttl=60_000)
    with client.lock("lock:a", 30_000, fence=True) as lock:
        assert lock.fence == 2**52 + 1
    assert server.command("MGET", RUN_KEY, QUARANTINE_KEY) == [marker, None]
    assert server.command("GET", HISTORY_KEY).endswith(field(server, b"master_replid"))


@pytest.mark.extra
def test_a_client_that_only_renews_reconnects(masters, make_client):
    masters.kill(0)
    with make_client(masters).lock("job", 3000):
        masters.restart(0)
        eventually(lambda: masters[0].keys() == [b"job"], 30)


@pytest.mark.extra
def test_native_renewals_do_not_rely_on_the_script_cache(server, make_client):
    with Monitor(server) as monitor, make_client([server]).lock("job", 2000):
        ctypes.PyDLL(None).sleep(4)  # keeps the GIL
        assert [words[0] for words in monitor.commands("EVAL", "EVALSHA")][:3] == [b"EVAL"] * 3


def test_a_release_does_not_publish_when_only_a_pattern_subscriber_listens(server, make_client):
    with redis.from_url(server.url) as other, other.pubsub() as listener:
        listener.psubscribe("*")
        assert listener.get_message(timeout=30)
        assert make_client([server]).acquire("job", 30_000).release()
    assert "publish" not in calls_of(server)


@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize(
    ("rules", "notifies"),
    [
        (MINIMAL, False),
        ("~* +@all", False),
        (OPTIONAL, True),
        (f"{OPTIONAL} +mget", True),
        ("~* &* +@all", True),
    ],
)
def test_releases_publish_if_the_acl_allows_and_cause_no_repeated_denials(
    server, make_client, rules, notifies, batch
):
    client = make_client(as_user(server, rules))
    names = [f"lock:{i}" for i in range(10)]
    with redis.from_url(server.url) as other, other.pubsub() as listener:
        listener.subscribe("lock:3:released")
        assert listener.get_message(timeout=30)
        for _ in range(2):
            server.command("ACL", "LOG", "RESET")
            locks = client.acquire_many(names, 30_000)
            assert all(client.release_many(locks) if batch else [lock.release() for lock in locks])
            assert server.keys() == []
            if notifies:
                assert listener.get_message(timeout=30)["channel"] == b"lock:3:released"
    assert denials(server) == 0


def test_a_batch_is_released_in_one_call_and_a_bad_key_fails_alone(server, make_client):
    client = make_client(as_user(server, "~* &* +@all"))
    assert all(client.release_many(client.acquire_many(["a", "b", "c"], 30_000)))
    assert calls_of(server)["del"] == 1
    locks = client.acquire_many(["a", "b", "c"], 30_000)
    server.command("ACL", "SETUSER", "app", "resetkeys", "~a", "~c")
    client.release_many(locks)
    assert server.keys() == [b"b"]
