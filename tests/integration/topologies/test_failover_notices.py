"""Clients subscribe to the Sentinels, and wait for a failover that those announce."""

import asyncio
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis
from support.adoption import adopt_after_second_lock
from support.fakes import CLOSE, SILENCE, resp
from support.helpers import HOUR, descriptors, eventually, in_child, pair

from redlock_fast import NoQuorum, Redlock
from redlock_fast._io.lookups.subscription import CHANNELS
from redlock_fast.asyncio import Redlock as AsyncRedlock
from redlock_fast.compat.redis_lock import Lock
from redlock_fast.testing import LocalSentinel

pytestmark = pytest.mark.tls_path("native")  # lookups always use `ssl`
LOOKUP_RULES = "on", ">pw", "+sentinel|master", "+sentinel|get-master-addr-by-name", "+info"


def steady(servers):
    for sentinel in servers.sentinels:  # a busy machine must cause no failover
        sentinel.command("SENTINEL", "SET", "locks", "down-after-milliseconds", 60_000)
    return servers


@pytest.fixture(scope="module")
def running():
    with LocalSentinel() as servers:
        yield steady(servers)


@pytest.fixture
def servers(running):
    eventually(lambda: not any(subscribers(running)))
    yield running
    for sentinel in running.sentinels:
        sentinel.resume()
        sentinel.command("ACL", "DELUSER", "locks")
        sentinel.command("ACL", "LOG", "RESET")
    running.primary.flush()


@pytest.fixture(params=["plain", "tls"])
def url_of(request, make_tls_front, certs):
    """Return a function that gives a set's URL. Its Sentinels may be behind TLS."""

    def make(sentinels):
        if request.param == "plain":
            hosts = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in sentinels)
            return f"redis+sentinel://{hosts}/locks?ssl=false"
        make.fronts = [make_tls_front(sentinel) for sentinel in sentinels]
        hosts = ",".join(f"localhost:{front.port}" for front in make.fronts)
        return f"redis+sentinel://{hosts}/locks?ssl=false&sentinel_ssl=true&ssl_ca_certs={certs.ca}"

    make.fronts = []
    return make


def subscribers(servers):
    lists = [sentinel.command("CLIENT", "LIST") for sentinel in servers.sentinels]
    return [clients.count(b" sub=%d " % len(CHANNELS)) for clients in lists]


def use_for(client, seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pair(client)
        time.sleep(0.05)


def is_primary(server):
    with suppress(OSError, redis.ConnectionError):  # its promotion closes its connections
        return server.command("ROLE")[0] == b"master"
    return False


@pytest.mark.timing
@pytest.mark.versions
@pytest.mark.sampled
@pytest.mark.parametrize("verb", ["acquire", "release"])
def test_a_call_just_after_the_promotion_goes_to_the_new_primary(api, make_client, url_of, verb):
    with LocalSentinel() as servers:
        old, new = steady(servers).nodes
        client = make_client([url_of(servers.sentinels)])
        held = client.acquire("held", HOUR)
        eventually(lambda: new.keys() and subscribers(servers) == [1, 1, 1])
        servers.sentinels[2].command("SENTINEL", "FAILOVER", "locks")
        eventually(lambda: is_primary(new))
        if verb == "acquire":
            assert client.acquire("res", HOUR, wait=0)
        else:
            assert held.release()
        assert sorted(new.keys()) == ([b"held", b"res"] if verb == "acquire" else [])
        assert not old.command("EXISTS", "res")
        client.close()


def promote(servers, leader=0):
    """Begin a bare failover. Returns the new primary, before any Sentinel names it."""
    new = servers.nodes[1]
    servers.sentinels[leader].command("SENTINEL", "FAILOVER", "locks")
    eventually(lambda: is_primary(new))
    return new


@pytest.mark.extra
@pytest.mark.timing
@pytest.mark.versions
@pytest.mark.parametrize("leader", [0, 2])
def test_a_client_that_connects_after_the_promotion_uses_the_new_primary(api, url_of, leader):
    with LocalSentinel() as servers:
        old, new = steady(servers).nodes
        url = url_of(servers.sentinels)
        promote(servers, leader)
        client = api.client([url])
        assert api.call(client.acquire, "res", HOUR, wait=0)
        assert (old.command("EXISTS", "res"), new.command("EXISTS", "res")) == (0, 1)
        api.close(client)


@pytest.mark.extra
@pytest.mark.timing
def test_a_new_client_awaits_a_leader_that_replies_just_after_the_majority(make_proxy):
    with LocalSentinel() as servers:
        proxy = make_proxy(steady(servers).sentinels[0])
        proxy.up.delay_ms = 5
        hosts = ",".join(f"127.0.0.1:{each.port}" for each in (proxy, *servers.sentinels[1:]))
        new = promote(servers)
        with Redlock(f"redis+sentinel://{hosts}/locks") as client:
            assert client.acquire("res", HOUR, wait=0)
            assert new.command("EXISTS", "res")


@pytest.mark.extra
@pytest.mark.timing
def test_a_stuck_failover_delays_a_client_once_however_often_it_subscribes(url_of):
    with LocalSentinel(sentinels=1) as servers:  # with TLS, each lookup then has a new connection
        leader = steady(servers).sentinels[0]
        leader.command("SENTINEL", "SET", "locks", "failover-timeout", 20_000)
        servers.nodes[1].command("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
        leader.command("SENTINEL", "FAILOVER", "locks")
        eventually(lambda: b"wait_promotion" in leader.command("SENTINEL", "MASTER", "locks"))
        with Redlock(url_of(servers.sentinels)) as client:
            began = time.monotonic()
            pair(client)
            assert 2 < time.monotonic() - began < 5
            for _ in range(30):
                time.sleep(0.1)
                began = time.monotonic()
                pair(client)
                assert time.monotonic() - began < 1


@pytest.mark.extra
@pytest.mark.timing
def test_an_extension_and_a_transfer_just_after_the_promotion_are_kept(api):
    with LocalSentinel() as servers:
        client = api.client([steady(servers).url])
        extended, detached = (api.call(client.acquire, name, 30_000) for name in "ab")
        assert api.call(detached.extend)  # so its detach has to replace the token
        eventually(lambda: len(servers.nodes[1].keys()) == 2 and subscribers(servers) == [1, 1, 1])
        new = promote(servers)
        extension, transfer = api.start(extended.extend, HOUR), api.start(detached.detach)
        assert extension.result(10)
        assert new.command("PTTL", "a") > 30_000
        assert transfer.result(10).encode() == new.command("GET", "b")
        api.close(client)


@pytest.mark.extra
@pytest.mark.timing
def test_a_release_that_has_to_reconnect_goes_to_the_new_primary(url_of):
    with LocalSentinel() as servers, Redlock([url_of(servers.sentinels)]) as client:
        old, new = steady(servers).nodes
        held = client.acquire("held", HOUR)
        eventually(lambda: new.keys() and subscribers(servers) == [1, 1, 1])
        old.command("CLIENT", "KILL", "TYPE", "normal")
        promote(servers)
        assert held.release()
        assert not new.keys()


@pytest.mark.extra
@pytest.mark.timing
def test_the_wait_fails_no_caller_that_queues_for_the_same_name():
    def work(fair):
        with client.lock(f"res:{fair}", wait=500, fair=fair):
            return True

    with LocalSentinel() as servers, Redlock(steady(servers).url) as client:
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        promote(servers)
        with ThreadPoolExecutor(8) as threads:
            assert all(threads.map(work, [False, True] * 4))


@pytest.mark.extra
@pytest.mark.timing
def test_an_idle_holder_renews_and_extends_on_the_new_primary():
    with (
        LocalSentinel() as servers,
        Redlock(steady(servers).url) as renewing,
        Redlock(servers.url) as extending,
    ):
        renewed, extended = renewing.acquire("a", 3000, renew=True), extending.acquire("b", 30_000)
        eventually(lambda: subscribers(servers) == [2, 2, 2])
        new = servers.failover()
        assert extended.extend(HOUR)
        assert new.command("PTTL", "b") > 30_000
        assert not renewed.wait_lost(4000)
        assert new.command("EXISTS", "a")


@pytest.mark.extra
@pytest.mark.timing
def test_an_idle_holder_extends_a_lock_with_little_time_left_on_the_new_primary(api):
    with LocalSentinel() as servers:
        client = api.client([steady(servers).url])
        lock = api.call(client.acquire, "res", 8000)
        eventually(lambda: servers.nodes[1].keys() and subscribers(servers) == [1, 1, 1])
        new = servers.failover()
        time.sleep(max(api.call(lock.remaining) - 1500, 0) / 1000)
        assert api.call(lock.extend, HOUR)
        assert new.command("PTTL", "res") > 8000
        api.close(client)


def announce(sentinel, old, new):
    """Make an imitation of Sentinel announce a promotion, and fall silent."""
    eventually(lambda: sentinel.named("SUBSCRIBE"))
    sentinel.primary = None
    text = f"slave new 127.0.0.1 {new.port} @ locks 127.0.0.1 {old.port}"
    sentinel.say(resp(["message", "+promoted-slave", text]))
    time.sleep(0.05)  # a client checks for notices only every 5 ms


@pytest.fixture
def sentinel(masters, make_fake):
    """An imitation of Sentinel that names its `primary`, and is silent while that is None."""

    def answer(command, talk):
        if command[0] == b"SUBSCRIBE":
            return b"".join(resp(["subscribe", each, i + 1]) for i, each in enumerate(CHANNELS))
        if fake.primary is None:
            return SILENCE
        return {
            b"MASTER": resp(["config-epoch", "1", "num-other-sentinels", "2"]),
            b"GET-MASTER-ADDR-BY-NAME": resp(["127.0.0.1", str(fake.primary.port)]),
            b"clients": resp("connected_clients:1\r\nmaxclients:10000"),
        }[command[1]]

    fake = make_fake(answer)
    fake.primary = masters[0]
    return fake


@pytest.mark.extra
@pytest.mark.timing
def test_no_call_succeeds_on_the_old_primary_while_lookups_hang(api, masters, sentinel):
    old, new = masters[0], masters[1]
    client = api.client([f"redis+sentinel://127.0.0.1:{sentinel.port}/locks"], retries=0)
    extended, detached, given = (api.call(client.acquire, name, HOUR) for name in "abc")
    token = api.call(given.detach)
    assert api.call(detached.extend)  # so its detach has to replace the token
    announce(sentinel, old, new)
    calls = [
        api.start(client.acquire, "res", HOUR, wait=0),
        api.start(client.acquire_many, ["x", "y"], HOUR),
        api.start(api.within, client.lock_all(["p", "q"], wait=0), list),
        api.start(api.within, client.semaphore("permits", 2, wait=0), list),
        api.start(api.within, client.read_lock("readers", wait=0), list),
        api.start(extended.extend, 2 * HOUR),
        api.start(detached.detach),
        api.start(api.within, client.adopted_lock("c", token, 2 * HOUR, wait=0), list),
        api.start(adopt_after_second_lock, client, "c", token, 2 * HOUR),
    ]
    for call in calls:
        with pytest.raises(NoQuorum, match="a failover is under way"):
            call.result(10)
    assert set(old.keys()) <= {b"a", b"b", b"c"}
    assert all(old.command("PTTL", key) <= HOUR for key in "ac")


@pytest.mark.extra
@pytest.mark.timing
def test_a_client_returns_to_the_old_primary_if_all_sentinels_stay_silent(api, masters, sentinel):
    client = api.client([f"redis+sentinel://127.0.0.1:{sentinel.port}/locks"])
    began = time.monotonic()
    announce(sentinel, masters[0], masters[1])
    assert api.call(client.acquire, "res", HOUR, wait=10_000)
    assert 3 < time.monotonic() - began < 7
    assert masters[0].command("EXISTS", "res")


@pytest.mark.extra
@pytest.mark.timing
def test_other_masters_that_are_a_quorum_grant_without_the_old_primary(masters):
    with LocalSentinel() as servers, Redlock([steady(servers).url, *masters.urls[:2]]) as client:
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        servers.nodes[1].command("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
        servers.sentinels[0].command("SENTINEL", "FAILOVER", "locks")
        state = ("SENTINEL", "MASTER", "locks")
        eventually(lambda: b"wait_promotion" in servers.sentinels[0].command(*state))
        began = time.monotonic()
        assert client.acquire("res", HOUR, wait=0)
        assert time.monotonic() < began + 1
        assert not servers.nodes[0].command("EXISTS", "res")


@pytest.mark.extra
@pytest.mark.timing
def test_another_sets_failover_leaves_no_lock_on_a_bare_quorum(masters):
    with (
        LocalSentinel() as servers,
        LocalSentinel(service="cache", sentinels=1) as other,
        Redlock([steady(servers).url, *masters.urls[:2]]) as client,
    ):
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        sentinel, old = servers.sentinels[0], other.primary.port
        other.sentinels.kill(0)
        sentinel.command("SENTINEL", "MONITOR", "cache", "127.0.0.1", old, 1)

        def has_moved():
            with suppress(redis.ResponseError):  # until it knows the replica
                sentinel.command("SENTINEL", "FAILOVER", "cache")
            return int(sentinel.command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "cache")[1]) != old

        eventually(has_moved, 15)
        assert client.acquire("res", HOUR).detach()
        eventually(lambda: servers.primary.command("EXISTS", "res"))


@pytest.mark.extra
@pytest.mark.timing
def test_a_hung_sentinel_takes_no_thread_from_the_lookups_of_new_clients(servers):
    servers.sentinels[2].pause()
    began = time.monotonic()
    with ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        clients = [Redlock(servers.url) for _ in range(80)]
        for client in clients:
            stack.callback(client.close)
        # Four at a time, because each first lookup awaits the hung Sentinel for 20 ms.
        assert all(threads.map(Redlock.acquire, clients, map(str, range(80)), [HOUR] * 80))
        assert time.monotonic() < began + 2  # 0.4 s for every eight of them would be 3.6 s


def test_a_client_subscribes_to_every_sentinel_until_it_closes(api, servers, make_client, url_of):
    client = make_client([url_of(servers.sentinels)])
    eventually(lambda: subscribers(servers) == [1, 1, 1])
    client.close()
    eventually(lambda: not any(subscribers(servers)))


@pytest.mark.timing
def test_a_sentinel_that_replies_after_the_majority_is_subscribed_too(servers, make_proxy):
    *near, distant = servers.sentinels
    proxy = make_proxy(distant)
    proxy.up.delay_ms = 100
    hosts = ",".join(f"127.0.0.1:{each.port}" for each in (*near, proxy))
    with Redlock(f"redis+sentinel://{hosts}/locks") as client:
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        time.sleep(0.5)
        assert subscribers(servers) == [1, 1, 1]


@pytest.mark.extra
def test_routine_lookups_keep_each_subscription_and_restore_one_that_ends(servers, url_of):
    with Redlock(url_of(servers.sentinels)) as client:
        use_for(client, 3.5)
        assert [front.accepted for front in url_of.fronts] in ([], [1, 1, 1])
        assert servers.sentinels[1].command("CLIENT", "KILL", "TYPE", "pubsub") == 1
        eventually(lambda: pair(client) or subscribers(servers) == [1, 1, 1], 10)
        assert client.stats()["masters"][0]["reconnects"] == 0


@pytest.mark.extra
@pytest.mark.parametrize("rules", [(), ("+subscribe", "+unsubscribe"), ("+subscribe", "&*")])
def test_a_refusal_fails_nothing_and_is_not_repeated(servers, url_of, rules):
    for sentinel in servers.sentinels:
        sentinel.command("ACL", "SETUSER", "locks", "resetchannels", *LOOKUP_RULES, *rules)
    url = f"{url_of(servers.sentinels)}&sentinel_username=locks&sentinel_password=pw"
    with Redlock(url) as client:
        use_for(client, 4.5)
    for sentinel in servers.sentinels:
        assert sum(row[row.index(b"count") + 1] for row in sentinel.command("ACL", "LOG")) <= 1
    assert all(front.accepted <= 1 + ("&*" in rules) for front in url_of.fronts)


@pytest.mark.extra
@pytest.mark.parametrize("reply", [b"+OK\r\n", b"-ERR unknown command\r\n", CLOSE, SILENCE])
def test_an_imitation_of_sentinel_need_not_know_subscribe(masters, make_fake, url_of, reply):
    def answer(command, talk):
        if command[0].endswith(b"SUBSCRIBE"):
            return reply
        return {
            b"MASTER": resp(["config-epoch", "1", "num-other-sentinels", "2"]),
            b"GET-MASTER-ADDR-BY-NAME": resp(["127.0.0.1", str(masters[0].port)]),
            b"clients": resp("connected_clients:1\r\nmaxclients:10000"),
        }[command[1]]

    fakes = [make_fake(answer) for _ in range(2)]
    with Redlock(url_of(fakes)) as client:
        use_for(client, 2.5)
    assert reply is SILENCE or [len(fake.named("SUBSCRIBE")) for fake in fakes] == [1, 1]


def test_a_drop_in_and_a_client_with_a_quarantine_do_not_subscribe(servers):
    sentinels = redis.Sentinel([("127.0.0.1", port) for port in servers.sentinels.ports])
    with (
        sentinels.master_for("locks") as theirs,
        Lock(theirs, "res", 60),
        Redlock(servers.url, quarantine=True, max_ttl=60_000) as client,
    ):
        client.enroll()
        assert not any(subscribers(servers))
    for sentinel in sentinels.sentinels:
        sentinel.close()


@pytest.mark.linux("/proc/net/tcp")
def test_each_subscription_has_tcp_keep_alive(servers):
    with Redlock(servers.url) as client:
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        ports = [f", {port})" for port in servers.sentinels.ports]
        ours = {name for name, ends in descriptors().items() if any(port in ends for port in ports)}
        with open("/proc/net/tcp") as table:
            rows = [line.split() for line in table]
        # The kernel shows its keep-alive timer as number 2, with the time left in 1/100 s.
        timers = [row[5].split(":") for row in rows if f"socket:[{row[9]}]" in ours]
        assert sum(kind == "02" and int(left, 16) <= 3000 for kind, left in timers) == 3


@pytest.mark.extra
@pytest.mark.timing
def test_a_fork_pauses_the_query_to_a_slow_sentinel_and_warns_of_no_thread(servers):
    program = f"""if True:
        import os, sys, time
        from redlock_fast import Redlock
        with Redlock({servers.url!r}) as client:
            client.connect()
            time.sleep(0.05)
            if not (pid := os.fork()):
                os._exit(0)
            os.waitpid(pid, 0)
            print(flush=True)
            sys.stdin.read()
    """
    servers.sentinels[2].pause()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-Walways", "-c", program], **pipes) as process:
        process.stdout.readline()
        servers.sentinels[2].resume()
        time.sleep(0.5)
        assert subscribers(servers) == [1, 1, 1]
        assert process.communicate()[1] == b""


@pytest.mark.extra
@pytest.mark.timing
def test_a_fork_does_not_wait_for_the_queries_to_a_hung_sentinel(servers):
    servers.sentinels[2].pause()
    program = f"""if True:
        import os, time
        from redlock_fast import Redlock
        clients = [Redlock({servers.url!r}) for _ in range(8)]
        for client in clients:
            client.connect()
        for _ in range(3):
            time.sleep(0.02)
            began = time.monotonic()
            if not (pid := os.fork()):
                os._exit(0)
            print(time.monotonic() - began, flush=True)
            os.waitpid(pid, 0)
    """
    assert max(map(float, subprocess.check_output([sys.executable, "-c", program]).split())) < 0.05


@pytest.mark.extra
@pytest.mark.timing
def test_a_loop_that_is_blocked_across_a_failover_gets_its_locks_on_the_new_primary():
    async def block():
        new = promote(servers)
        time.sleep(0.2)
        return new

    async def main():
        async with AsyncRedlock(servers.url) as client:
            assert await client.acquire("warm", HOUR)
            eventually(lambda: subscribers(servers) == [1, 1, 1])
            calls = [client.acquire(f"res{i}", HOUR) for i in range(5)]
            *locks, new = await asyncio.gather(*calls, block())
            stored = [new.command("GET", f"res{i}") for i in range(5)]
            assert stored == [lock.token.encode() for lock in locks]

    with LocalSentinel() as servers:
        steady(servers)
        asyncio.run(main())


def test_a_forked_child_closes_the_inherited_subscriptions(servers):
    ports = [f", {port})" for port in servers.sentinels.ports]

    def inherited():
        return {ends for ends in descriptors().values() if any(port in ends for port in ports)}

    before = inherited()
    with Redlock(servers.url) as client:
        pair(client)
        eventually(lambda: subscribers(servers) == [1, 1, 1])
        ours = inherited() - before
        assert len(ours) == 3

        def child():
            assert not ours & inherited()

        in_child(child)
        assert subscribers(servers) == [1, 1, 1]
