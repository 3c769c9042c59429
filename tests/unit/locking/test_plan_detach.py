"""`detach` returns a token only for a held lock, whose key no late extension can change."""

import pytest
from support.plans import started
from support.renewers import MaintenanceThread
from support.situations import acquired
from support.world import MS, World, name_of

from redlock_fast._locking.hold import LOST
from redlock_fast._locking.label import owner_field
from redlock_fast._locking.plan import Wait
from redlock_fast._locking.renewal.extend import renew
from redlock_fast._locking.renewal.jobs import Jobs
from redlock_fast._locking.transfer import detach
from redlock_fast._protocol.round.round import Round
from redlock_fast._protocol.wire.commands import EXTEND
from redlock_fast.errors import NoQuorum

FAILURE = b"-ERR failed\r\n"


def detached(world, hold):
    return world.run(detach(world.session, hold))


def with_failed_extension():
    world, hold = acquired()
    for master in world.masters:
        master.answers["script"] = FAILURE
    assert world.extend(hold) is None
    return world, hold


@pytest.mark.parametrize(
    ("history", "is_replaced"),
    [("", False), ("watched", False), ("extended", True), ("extended, known", False)],
)
def test_the_token_of_an_extended_lock_is_replaced_unless_it_is_known(history, is_replaced):
    world, hold = acquired()
    old = hold.token
    if "watched" in history:
        MaintenanceThread(world).add(hold, renew=False)
    if "extended" in history:
        assert world.extend(hold)
    if "known" in history:
        world.session.expose(hold)
    token = detached(world, hold)
    world.settle()
    assert world.values() == [token] * 3
    assert (token != old) == is_replaced


@pytest.mark.parametrize("end", ["expired", "released"])
def test_a_lock_that_has_ended_gives_no_token(end):
    world, hold = with_failed_extension() if end == "released" else acquired()
    if end == "released":
        world.release(hold)
    else:
        world.sleep(hold.deadline_ns - world.now)
    assert detached(world, hold) is None


def test_a_lock_with_an_unanswered_extension_is_detached_only_after_a_confirmed_one():
    world, hold = with_failed_extension()
    token = world.session.expose(hold)
    with pytest.raises(NoQuorum, match="its last extension is unanswered"):
        detached(world, hold)
    for master in world.masters:
        master.answers.clear()
    assert detached(world, hold) == token


def test_detach_waits_for_a_renewal_that_has_overtaken_its_extension():
    world, hold = with_failed_extension()
    for master in world.masters:
        master.answers.clear()
    world.session.expose(hold)
    MaintenanceThread(world).add(hold)
    world.run_round(world.next_round(plan := started(detach(world.session, hold))))
    world.next_round(renewal := started(renew(world.session, [hold], Jobs(world.engine))))
    assert isinstance(plan.send(world.now), Wait)
    renewal.close()
    plan.close()


@pytest.mark.parametrize("step", ["extension", "new token", "label"])
@pytest.mark.parametrize("has_keys", [True, False])
def test_a_lock_is_lost_in_detach_only_if_a_majority_lacks_its_key(step, has_keys):
    world = World(3)
    world.session.label_suffix = owner_field("us" if step == "label" else False)
    hold = world.acquire()
    for master in world.masters if step == "extension" else ():
        master.answers["script"] = FAILURE
    if step != "label":
        world.extend(hold)
    for master in world.masters:
        master.answers.clear()
        if not has_keys:
            master.keys.clear()
    token = detached(world, hold)
    assert (token is not None, hold.state is not LOST) == (has_keys, has_keys)
    assert world.values() == [token] * 3


def test_a_key_that_keeps_the_old_token_is_deleted_and_the_others_stay():
    world, hold = acquired()
    assert world.extend(hold)
    world.masters[0].answers["script"] = lambda words: (
        FAILURE if name_of(words) == "retoken" else None
    )
    token = detached(world, hold)
    world.sleep(10 * MS)
    assert world.values() == [None, token, token]


@pytest.mark.parametrize("step", ["label", "new token", "new token after a lost extension"])
@pytest.mark.parametrize("read", ["never", "before", "meanwhile", "after"])
@pytest.mark.parametrize("has_run", [False, True])
def test_a_cancelled_detach_deletes_its_keys_unless_the_program_has_read_a_token(
    step, read, has_run
):
    world = World(1)
    session, (master,) = world.session, world.masters
    session.label_suffix = owner_field("us" if step == "label" or read == "before" else False)
    hold = world.acquire()
    if step != "label":
        assert world.extend(hold)
    if "lost" in step:
        master.stopped = True
        world.begin(Round(EXTEND, 1, [b"k"], [hold.token], 1000))
        world.cut(0)
        master.stopped = False
        world.settle()
    tokens = [session.expose(hold)] if read == "before" else []
    round = next(plan := detach(session, hold))
    if has_run:
        world.run_round(round)
    if read == "meanwhile":
        tokens.append(session.expose(hold))
    plan.close()
    tokens.append(session.expose(hold))
    world.settle()
    # A token that was read only meanwhile is the new one, which the key may never have got.
    stays = read == "before" or (read == "meanwhile" and (has_run or step == "label"))
    assert (world.values()[0] in tokens) if stays else world.clean()
    if read in ("never", "after"):
        assert tokens[-1] not in b" ".join(word for words in master.seen for word in words)
