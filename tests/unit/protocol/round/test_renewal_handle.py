"""The deadline that the replies to the native renewer prove (rule 7)."""

from itertools import product

import pytest
from support.world import FOREIGN, MISSING, MS, OURS, T0, ready_engine, receive

from redlock_fast._io.native_renewer import NativeRenewer
from redlock_fast._io.reactor.reactor import Reactor
from redlock_fast._protocol.round.rules import FOREVER

FIRST_NS, SECOND_NS = T0 + 890 * MS, T0 + 1190 * MS


def renewed_twice(n):
    """Return an engine and a handle. The two renewals in flight give `FIRST_NS` and `SECOND_NS`."""
    engine = ready_engine(n)
    renewer = NativeRenewer(Reactor(engine))
    renewer.running = True  # so that it starts no real thread
    handle = renewer.renewal_handle(b"k", b"t", 900, 10 * MS, FOREVER)
    handle.postpone(T0, (1 << n) - 1)
    renewer.renew_due(T0)
    renewer.renew_due(T0 + 300 * MS)
    return engine, handle


@pytest.mark.parametrize("n", [1, 2, 3, 4])
def test_the_deadline_is_the_latest_that_a_quorum_of_the_counted_masters_has_confirmed(n):
    for counts in product(range(3), repeat=n):
        engine, handle = renewed_twice(n)
        for i, count in enumerate(counts):
            receive(engine, i, OURS * count, T0 + 300 * MS)
        for counted in range(1 << n):
            confirmed = [count * (counted >> i & 1) for i, count in enumerate(counts)]
            expected = (0, FIRST_NS, SECOND_NS)[sorted(confirmed, reverse=True)[n // 2]]
            assert handle.until_ns(counted) == expected, (counts, counted)


@pytest.mark.parametrize(
    ("reply", "expected"), [(FOREIGN, 0), (MISSING, 0), (b"-NOPERM no\r\n", FIRST_NS)]
)
def test_a_lost_key_cancels_an_earlier_confirmation_but_an_error_does_not(reply, expected):
    engine, handle = renewed_twice(1)
    receive(engine, 0, OURS + reply, T0 + 300 * MS)
    assert handle.until_ns(1) == expected
