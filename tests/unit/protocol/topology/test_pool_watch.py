"""A drop-in leaves a working primary only when its program's pool does."""

from weakref import ref

import pytest
from support.sentinel_set import NEW, OLD, SentinelSet
from support.world import MS, OK, receive, set_round, take, verbs

from redlock_fast._config.masters import parse_masters
from redlock_fast._protocol.timeouts import Timeouts

URL = "redis+sentinel://127.0.0.1:26379,127.0.0.1:26380,127.0.0.1:26381/locks"


class DropIn(SentinelSet):
    """It also stands for the pool, whose primary is `master_address`."""

    def __init__(self, address=OLD, **options):
        self.master_address = address
        (master,) = parse_masters([URL])
        super().__init__(
            url=master.changed(followed_pool=ref(self), **options), timeouts=Timeouts.adaptive()
        )

    def lock(self, reply=OK):
        """Start an acquisition. Return the server that gets it, and after how many ms."""
        began, round = self.now, set_round(1)
        self.engine.start(round, self.now)
        while self.now < began + 5000 * MS:
            if not self.is_connected:
                self.connect()
            if verbs(take(self.engine, 0)):
                if reply:
                    receive(self.engine, 0, reply, self.now)
                self.engine.finish(round)
                return self.server, (self.now - began) // MS
            self.wait(1)
            if round.ended:  # its time is up
                self.engine.finish(round)
                self.engine.start(round := set_round(1), self.now)
        raise AssertionError("nothing was sent")

    @property
    def server(self):
        return self.engine.topology.nodes[0].connection.address[1]

    def after_failover(self, primary=NEW, epoch=6):
        """Have the lookups name this primary for 3 s. Return the server that is then used."""
        for _ in range(30):
            self.wait(100, endpoint=primary, epoch=epoch, outcome="")
            server, _ = self.lock()
        return server


@pytest.mark.parametrize("address", [OLD, None])
def test_it_stays_until_the_pool_moves_and_then_sends_nothing_to_the_old_primary(address):
    drop_in = DropIn(address)
    assert drop_in.after_failover() == OLD
    drop_in.master_address = NEW
    server, ms = drop_in.lock()
    assert server == NEW
    assert ms <= 110
    assert drop_in.after_failover(OLD, 7) == NEW


def test_a_client_that_renews_follows_the_lookups():
    assert DropIn(follows_lookups=True).after_failover() == NEW


def test_an_idle_client_that_renews_follows_the_pool():
    drop_in = DropIn(follows_lookups=True)
    drop_in.found |= {"endpoint": NEW, "epoch": 6}
    drop_in.master_address = NEW
    assert drop_in.lock()[0] == NEW


def test_it_leaves_a_primary_that_hangs():
    drop_in = DropIn()
    drop_in.lock(reply=None)
    for _ in range(30):
        drop_in.wait(100, endpoint=NEW, epoch=6)
    assert drop_in.lock()[0] == NEW


@pytest.mark.parametrize("error", [b"NOREPLICAS", b"OOM", b"MISCONF"])
def test_it_stays_on_a_primary_that_has_refused_a_lock(error):
    drop_in = DropIn()
    drop_in.lock(reply=b"-%s no\r\n" % error)
    for _ in range(15):
        drop_in.wait(100, endpoint=NEW, epoch=6)
    assert drop_in.lock()[0] == OLD


def test_the_pools_move_is_remembered_while_lookups_fail():
    drop_in = DropIn()
    drop_in.found["outcome"] = "unresolved"
    drop_in.master_address = NEW
    assert drop_in.lock()[0] == OLD  # the doubt has ended
    assert drop_in.after_failover() == NEW


@pytest.mark.parametrize("host", [OLD[0], "forced"])
def test_the_pools_first_connection_to_the_same_server_changes_nothing(host):
    drop_in = DropIn(None, remap=None if host == OLD[0] else lambda announced: (host, announced[1]))
    drop_in.master_address = host, OLD[1]
    assert drop_in.lock() == (OLD, 0)
    assert drop_in.after_failover() == OLD
