"""Waiters do not rely on release notifications while their Pub/Sub connection fails."""

import math
import time

import pytest
from support.facades import api_fixture  # noqa: F401
from support.fakes import PASS
from support.helpers import HOUR, eventually, occupy, vacate
from support.world import queue_entries

from redlock_fast._protocol.scripts import JOIN, LEAVE


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def is_queued(master):
    return bool(queue_entries(master.command("GET", "a:redlock-queue")))


@pytest.mark.extra
@pytest.mark.versions
def test_a_waiter_leaves_the_queue_while_it_cannot_subscribe(api, master, make_proxy):
    proxy = make_proxy(master)
    client = api.client([proxy])
    occupy([master], "a")
    proxy.refusing = True
    waiting = api.start(client.acquire, "a", HOUR, wait=math.inf)
    eventually(lambda: proxy.accepted > 1 and not is_queued(master))
    began, accepted = time.monotonic(), proxy.accepted
    eventually(lambda: proxy.accepted > accepted + 2)
    assert time.monotonic() - began > 0.5
    assert not is_queued(master)
    proxy.refusing = False
    eventually(lambda: is_queued(master))
    vacate([master], "a")
    assert waiting.result(20)


@pytest.mark.extra
def test_a_silent_subscription_is_replaced(api, master, make_proxy):
    proxy = make_proxy(master)
    client = api.client([proxy], master_timeout=None)
    occupy([master], "a")
    assert not api.call(client.acquire, "a", HOUR, wait=300)
    eventually(lambda: proxy.open == 2)
    near, far = proxy._pairs[1]
    near.write = far.write = lambda data: None
    eventually(lambda: not api.call(client.acquire, "a", HOUR, wait=300) and proxy.accepted > 2)


@pytest.mark.timing
@pytest.mark.parametrize("cut", ["normal", "pubsub"])
def test_a_waiter_does_not_miss_its_turn_while_it_subscribes_again(api, master, make_proxy, cut):
    def refreshed():
        before = master.command("GET", queue)
        eventually(lambda: master.command("GET", queue) != before)

    proxy, queue, ahead = make_proxy(master), "a:redlock-queue", f"{1:015}{0:024}1"
    master.command("EVAL", JOIN.text, 1, queue, ahead, HOUR)
    waiting = api.start(api.client([proxy]).acquire, "a", HOUR, wait=math.inf, fair=True)
    eventually(lambda: master.command("PUBSUB", "CHANNELS"))
    time.sleep(0.1)
    if cut == "pubsub":
        refreshed()
        proxy.up.holding = True
    master.command("CLIENT", "KILL", "TYPE", cut)
    if cut == "normal":
        refreshed()
    time.sleep(0.02)
    master.command("EVAL", LEAVE.text, 1, queue, ahead)
    proxy.heal()
    assert waiting.result(0.35)  # its next refresh would come after 0.6 s


@pytest.mark.parametrize(
    "reply",
    [
        b"$3000000000\r\n" + b"x" * (2 << 20),
        b"*100000\r\n" + b"$1000\r\n%s\r\n" % (b"x" * 1000) * 2000,
        b"%1\r\n*0\r\n:1\r\n",
    ],
    ids=["long string", "long array", "array as a key"],
)
def test_a_bad_reply_to_a_subscription_ends_its_connection_but_not_the_wait(api, make_fake, reply):
    subscribed = []

    def answer(command, talk):
        if command[0] != b"SUBSCRIBE":
            return PASS
        subscribed.append(talk)
        return reply

    fake = make_fake(answer)
    fake.data[b"a"] = b"rival", math.inf
    waiting = api.start(api.client([fake]).acquire, "a", HOUR, wait=math.inf)
    eventually(lambda: subscribed and subscribed[0].writer.is_closing())
    del fake.data[b"a"]
    assert waiting.result(20)
