"""A job that succeeds under `min_hold` marks its key, and other callers stop waiting for it."""

import itertools
import logging
import sys
import threading
import time
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

import pytest
from support.command_line import cli  # noqa: F401
from support.facades import Tasks
from support.helpers import HOUR, are_clean, calls_of, closed_port, eventually

from redlock_fast import Redlock

ONCE = {"min_hold": 2 * HOUR, "wait": HOUR}  # a caller that sits out this wait fails its test
TOKEN = "a" * 40


def job(api, client, name="job", **options):
    """Start a job that returns "ran", and return its future."""
    return api.start(api.decorated, client.try_lock(name, **ONCE | options), lambda: "ran")


def waiting_job(api, masters, name="job"):
    """Start a job, and return its future once it has been refused and has looked at the holder."""
    client = api.client(masters)

    def replies():
        return min(row["replies"] for row in api.call(client.stats)["masters"])

    before, future = replies(), job(api, client, name)
    eventually(lambda: replies() > before + 2)
    return future


@pytest.mark.parametrize("owner", [False, "web-1"])
def test_a_waiting_caller_skips_the_job_as_soon_as_it_has_succeeded(api, masters, caplog, owner):
    caplog.set_level(logging.INFO, "redlock_fast")
    client = api.client(masters, owner=owner)
    block = api.block(client.try_lock("job", **ONCE))
    assert block.lock
    waiting = waiting_job(api, masters)
    assert api.call(client.holder, "job").finished is None
    block.leave()
    assert waiting.result(20) is None
    holder = api.call(client.holder, "job")
    assert holder.owner == (owner or None)
    assert holder.since <= holder.finished <= datetime.now(UTC)
    (record,) = caplog.records
    assert record.levelname == "INFO"
    assert record.getMessage().startswith("lock 'job' is skipped: its job finished at ")


def test_a_skip_beside_a_running_job_does_not_call_it_finished(api, masters, caplog):
    caplog.set_level(logging.INFO, "redlock_fast")
    assert api.block(api.client(masters).try_lock("job", **ONCE)).lock
    assert job(api, api.client(masters), wait=0).result(20) is None
    assert caplog.messages == ["lock 'job' is skipped: it is held"]


def test_one_of_the_waiting_callers_takes_over_a_failed_job(api, masters):
    with suppress(KeyError), Redlock(masters.urls) as client, client.try_lock("job", **ONCE):
        waiting = [waiting_job(api, masters) for _ in range(3)]
        raise KeyError
    assert [future.result(20) for future in waiting].count("ran") == 1


@pytest.mark.parametrize("acl", ["+pttl", "-pttl"])
def test_a_finished_key_that_expires_within_the_wait_is_waited_for(api, masters, acl):
    """It may be the key of the last period, if `min_hold` is the job's whole period."""
    for master in masters:
        master.command("ACL", "SETUSER", "jobs", "on", ">secret", "~*", "&*", "+@all", acl)
    client = api.client([url.replace("//", "//jobs:secret@") for url in masters.urls])
    period = {"min_hold": timedelta(milliseconds=700), "wait": 650}
    assert job(api, client, **period).result(20) == "ran"
    time.sleep(0.2)
    assert job(api, client, **period).result(20) == "ran"


def test_the_waiting_callers_of_one_client_share_their_queries(masters):
    def queries():
        return calls_of(masters[0]).get("pttl", 0)

    with Tasks() as api:
        block = api.block(api.client(masters).try_lock("job", **ONCE))
        assert block.lock
        client = api.client(masters)
        waiting = [job(api, client) for _ in range(100)]
        eventually(lambda: queries() >= 100)
        before = queries()
        time.sleep(1)  # each caller alone would ask about ten times
        assert queries() - before < 300
        block.leave()
        assert [future.result(20) for future in waiting] == [None] * 100


def test_a_replica_that_lacks_the_key_proves_no_loss(api, make_local_masters):
    server, primary = make_local_masters(2)
    block = api.block(api.client([server]).try_lock("job", **ONCE))
    assert block.lock
    server.command("DEL", "job")
    server.command("REPLICAOF", "127.0.0.1", primary.port)
    try:
        block.leave()
    finally:
        server.command("REPLICAOF", "NO", "ONE")
    assert not block.lock.lost


def test_status_and_list_tell_a_finished_job_from_a_running_one(api, masters, cli):  # noqa: F811
    client = api.client(masters, owner="x finished=1767225600000")
    assert job(api, client, "lock:done").result(20) == "ran"
    assert api.block(client.try_lock("lock:running", **ONCE)).lock
    for name, has_finished in ("lock:done", True), ("lock:running", False):
        status, found, _ = cli(masters.urls, "status", name, "--json")
        assert (status, found["verdict"], "finished" in found) == (0, "held", has_finished)
        (line,) = (each for each in cli(masters.urls, "list")[1].splitlines() if name in each)
        assert ("finished" in line.partition(", owner")[0]) == has_finished


@pytest.mark.parametrize("acl", ["+pttl", "-pttl"])
@pytest.mark.parametrize("owner", [None, "web-1"])
def test_a_job_is_finished_although_a_master_missed_its_mark(api, masters, cli, owner, acl):  # noqa: F811
    now_ms = time.time_ns() // 10**6
    label = f" since={now_ms}" + (f" owner={owner}" if owner else "")
    running, marked = TOKEN + (label if owner else ""), f"{TOKEN}{label} finished={now_ms}"
    for master, value in zip(masters, (running, marked, marked), strict=True):
        master.command("SET", "job", value, "PX", 2 * HOUR)
        master.command("ACL", "SETUSER", "jobs", "on", ">secret", "~*", "&*", "+@all", acl)
    # The only quorum that replies has one of the two marks.
    with closed_port() as port:
        urls = [*masters.urls[:2], f"redis://127.0.0.1:{port}"]
        client = api.client([url.replace("//", "//jobs:secret@") for url in urls])
        holder = api.call(client.holder, "job")
        assert holder.finished
        assert (holder.owner, holder.since) == (owner, holder.finished)
        assert job(api, client).result(20) is None
        assert "finished" in cli(urls, "status", "job", "--json")[1]


def test_a_mark_that_an_adoption_has_left_on_one_master_does_not_count(api, masters, cli):  # noqa: F811
    masters[0].command("SET", "job", f"{TOKEN} since=1000 owner=old finished=2000", "PX", HOUR)
    for master in masters[1:]:
        master.command("SET", "job", f"{TOKEN} since=3000 owner=new", "PX", HOUR)
    # The only quorum that replies includes the mark.
    with closed_port() as port:
        client = api.client([*masters.urls[:2], f"redis://127.0.0.1:{port}"])
        holder = api.call(client.holder, "job")
    assert (holder.owner, holder.finished) == ("new", None)
    found = cli(masters.urls, "status", "job", "--json")[1]
    assert (found["owner"], "finished" in found) == ("new", False)


class Interrupt(Exception):
    pass


@contextmanager
def interrupted_at(point):
    """Raise at one of the points where a signal handler can run in the library's Python code."""
    points, watch, tool, main = itertools.count(), sys.monitoring, 4, threading.get_ident()
    events = watch.events.PY_START, watch.events.C_RETURN, watch.events.JUMP

    def reach(code, *_):
        is_ours = threading.get_ident() == main and "/redlock_fast/_" in code.co_filename
        if is_ours and next(points) == point:
            raise Interrupt

    watch.use_tool_id(tool, "interrupts")
    try:
        for event in events:
            watch.register_callback(tool, event, reach)
        watch.set_events(tool, watch.events.CALL | watch.events.C_RAISE | sum(events))
        yield
    finally:
        watch.free_tool_id(tool)


def test_an_interrupt_at_any_point_before_the_job_leaves_no_key(masters, client):
    for point in itertools.count():
        context, lock = client.try_lock(f"job:{point}", **ONCE), None
        with suppress(Interrupt), interrupted_at(point):
            lock = context.__enter__()
        if lock:
            break
    assert point > 5
    context.__exit__(KeyError, KeyError(), None)
    eventually(lambda: are_clean(masters))
