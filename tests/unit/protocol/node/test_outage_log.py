"""When the timeout of a renewal is logged as a failure of the server."""

import pytest
from support.world import MS, World

from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.timeouts import Timeouts
from redlock_fast._protocol.wire.commands import RENEW


@pytest.mark.parametrize("is_drop_in", [False, True])
@pytest.mark.parametrize(("left_ms", "logged"), [(2000, ["timeout"]), (20, [])])
def test_a_renewal_timeout_is_logged_unless_the_renewal_began_just_before_the_deadline(
    is_drop_in, left_ms, logged
):
    timeouts = Timeouts.adaptive(patience_ms=60_000)
    world = World(1, timeouts=timeouts.for_each_round() if is_drop_in else timeouts)
    world.masters[0].stopped = True
    round = Round(RENEW, 1, [b"k"], [b"t"], 3000)
    round.note_lock_deadline(world.now + left_ms * MS)
    round.give_up_by(world.now + left_ms * MS)
    world.run_round(round)
    assert [word for _, word, *_ in world.engine.events] == logged
