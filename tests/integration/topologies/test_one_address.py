"""A failover behind one address, which leaves the connections to the old primary open."""

import time

import pytest
from support.helpers import HOUR, eventually, occupy, vacate
from support.tls_front import TlsFront

from redlock_fast import NoQuorum


@pytest.fixture(params=["tcp", pytest.param("tls", marks=pytest.mark.twin)])
def endpoint(request, masters, make_proxy, net, certs):
    if request.param == "tcp":
        return make_proxy(masters[0])
    return TlsFront(net, masters[0], certs, certs.server_context())


def fail_over(endpoint, new):
    old, endpoint.master = endpoint.master, new
    old.command("REPLICAOF", "127.0.0.1", new.port)


def has_subscriber(server):
    return b"res:released" in server.command("PUBSUB", "CHANNELS")


@pytest.mark.parametrize(
    "block",
    [
        lambda client: client.lock("res", wait=0),
        lambda client: client.lock("res", wait=0, fair=True),
        lambda client: client.read_lock("res", wait=0),
        lambda client: client.semaphore("res", 2, wait=0),
        lambda client: client.lock_all(["res", "other"], wait=0),
    ],
    ids=["plain", "fair", "read", "semaphore", "group"],
)
def test_the_first_call_without_a_wait_reaches_the_new_primary(api, masters, endpoint, block):
    client = api.client([endpoint])
    for new in masters[1], masters[2]:
        fail_over(endpoint, new)
        assert api.call(api.within, block(client), new.keys)


def test_simultaneous_first_calls_all_reach_the_new_primary(api, masters, endpoint):
    client, names, sent = api.client([endpoint]), [b"job:1", b"job:2", b"job:3"], bytearray()
    fail_over(endpoint, masters[1])
    endpoint.up.change = lambda data: sent.extend(data) or data
    endpoint.down.holding = True
    calls = [api.start(client.acquire, name, HOUR, wait=0) for name in names]
    eventually(lambda: all(name in sent for name in names))
    endpoint.heal()
    assert all(call.result(5) for call in calls)
    assert sorted(masters[1].keys()) == names


def test_only_the_first_attempt_on_a_replica_is_repeated(api, masters, endpoint):
    client, sent = api.client([endpoint]), bytearray()
    masters[0].command("REPLICAOF", "127.0.0.1", masters[1].port)
    endpoint.up.change = lambda data: sent.extend(data) or data
    for _ in range(3):
        with pytest.raises(NoQuorum, match="READONLY"):
            api.call(client.acquire, "res", HOUR, wait=0)
    assert 2 <= sent.count(b"\r\nSET\r\n") <= 4


def test_a_caller_that_waits_through_it_subscribes_on_the_new_primary(api, masters, endpoint):
    occupy(masters, "res")
    call = api.start(api.client([endpoint]).acquire, "res", HOUR, wait=HOUR)
    eventually(lambda: has_subscriber(masters[0]))
    time.sleep(0.2)  # so that the subscriber has no timer left that would wake it
    fail_over(endpoint, masters[1])
    eventually(lambda: has_subscriber(masters[1]) and not has_subscriber(masters[0]))
    vacate([masters[1]], "res")
    assert call.result(5)


@pytest.mark.extra
def test_a_kept_subscriber_moves_to_the_new_primary(api, masters, endpoint):
    client = api.client([endpoint])

    def collide():
        occupy([endpoint.master], "res")
        call = api.start(api.within, client.lock("res", wait=HOUR), int)
        eventually(lambda: has_subscriber(endpoint.master))
        vacate([endpoint.master], "res")
        call.result(5)

    for _ in range(2):
        collide()
        time.sleep(2.5)
    assert endpoint.open == 2
    fail_over(endpoint, masters[1])
    collide()


@pytest.mark.extra
def test_a_subscriber_stays_on_one_of_three_servers_that_remains_a_replica(api, masters):
    def subscribers():
        return masters[0].command("CLIENT", "LIST", "TYPE", "pubsub").split()[:1]

    occupy(masters, "res")
    api.start(api.client(masters).acquire, "res", HOUR, wait=HOUR)
    before = eventually(subscribers)
    masters[0].command("REPLICAOF", "127.0.0.1", masters[1].port)
    time.sleep(1.5)
    assert subscribers() == before
