"""Discovery against scripted Sentinels and nodes, for states that real ones have only briefly."""

import pytest
from support.fakes import CLOSE, SILENCE

from redlock_fast._config.masters import parse_masters
from redlock_fast._io.discovery import find_primary, find_slots
from redlock_fast._io.endpoints import LookupFailed


def resp(value):
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(map(resp, value))
    if isinstance(value, int):
        return b":%d\r\n" % value
    return b"$-1\r\n" if value is None else f"${len(value)}\r\n{value}\r\n".encode()


def sentinel(port, epoch, others=2, then=None):
    """Names this port. Its epoch changes to `then` in the middle of the questions."""

    def answer(command, talk):
        if command[1] == b"MASTER":
            now = then if then and len(talk.received) > 1 else epoch
            return resp(["config-epoch", str(now), "num-other-sentinels", str(others)])
        return resp(str(id(answer)) if command[1] == b"MYID" else ["127.0.0.1", str(port)])

    return answer


@pytest.fixture
def group(make_fake):
    def make(kind, *answers):
        fakes = [make_fake(a if callable(a) else lambda *_, a=a: a) for a in answers]
        hosts = ",".join(f"127.0.0.1:{fake.port}" for fake in fakes)
        return parse_masters(f"redis+{kind}://{hosts}/0")[0]

    return make


def test_the_highest_epoch_wins(group, monkeypatch):
    monkeypatch.setattr("redlock_fast._io.discovery._PATIENCE_S", 60)
    options = group("sentinel", sentinel(3, 1), sentinel(1, 3), sentinel(2, 2))
    assert find_primary(options, 60) == (3, ("127.0.0.1", 1))


def test_a_majority_does_not_wait_for_a_hung_sentinel(group):
    options = group("sentinel", SILENCE, sentinel(1, 4), sentinel(1, 4))
    assert find_primary(options, 3600, majority=True).epoch == 4


@pytest.mark.parametrize(
    "second",
    [sentinel(2, 1), sentinel(1, 2), sentinel(1, 1, others=3), sentinel(1, 0, then=1), resp([1])],
    ids=["address", "epoch", "more sentinels", "failover in between", "malformed"],
)
def test_what_is_no_majority(group, second):
    with pytest.raises(LookupFailed, match="majority"):
        find_primary(group("sentinel", sentinel(1, 1), second, CLOSE), 60, majority=True)


def test_slots_come_from_the_first_node_that_has_any(group):
    rows = [[5, 9, [None, 2]], [0, 4, ["", 1], ["replica", 7]], [10, 11, ["?", 3]]]
    options = group("cluster", SILENCE, CLOSE, resp([]), resp(rows))
    assert find_slots(options, 3600) == ((0, 4, ("127.0.0.1", 1)), (5, 9, ("127.0.0.1", 2)))


@pytest.mark.parametrize(
    "reply",
    [
        *map(resp, [7, "tulip", None, [[0]], [[0, 16384, ["", 1]]], [[0, 1, ["", "tulip"]]]]),
        b"-tulip\r\n",
        b"tulip\r\n",
    ],
)
def test_a_malformed_slot_table_is_refused_and_not_shown(group, reply):
    with pytest.raises(LookupFailed) as caught:
        find_slots(group("cluster", reply), 60)
    assert "tulip" not in str(caught.value)
