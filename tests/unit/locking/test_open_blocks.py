"""The record of open reentrant, read and write blocks."""

import gc
import threading
from collections import deque
from contextvars import Context, copy_context

import pytest
from support.world import World

from redlock_fast._locking.hold import LockView
from redlock_fast._locking.kinds.ownership import (
    Entry,
    is_nested,
    may_skip_queue,
    near,
    to_reenter,
    would_stop,
)
from redlock_fast._locking.kinds.readers import acquire_read
from redlock_fast._locking.request import Request


def read(world):
    return world.run(acquire_read(world.session, Request(1000, 0), "k", b"k"))


def test_a_caller_is_reading_only_while_a_lock_of_its_own_open_blocks_is_held():
    world = World(1)
    session = world.session
    entries = [Entry(session, "me", None, read(world)) for _ in range(2)]
    assert not would_stop(session, "another", b"k", True)
    assert not would_stop(session, "me", b"another", True)
    assert not would_stop(session, "me", b"k", False)
    assert to_reenter(session, "me", None, b"k") is None
    for entry in entries:
        assert would_stop(session, "me", b"k", True)
        assert world.release(entry.hold)
    assert not would_stop(session, "me", b"k", True)


@pytest.mark.parametrize("depth", [1, 2, 3])
@pytest.mark.parametrize("order", [reversed, iter])
def test_only_the_last_block_releases_and_then_nothing_is_left_to_reenter(depth, order):
    world, lock = World(1), LockView()
    session, hold = world.session, world.acquire()
    entries = [Entry(session, "me", None, hold, lock) for _ in range(depth)]
    for left, entry in zip(range(depth, 0, -1), order(entries), strict=True):
        assert to_reenter(session, "me", None, b"k") is lock
        assert is_nested(session, hold) == (left > 1)
        assert entry.leave() == (left == 1)
    assert to_reenter(session, "me", None, b"k") is None
    assert not session.block_owners


def test_a_child_finds_the_open_blocks_of_its_own_client_and_key_beyond_ended_ones():
    world, other = World(1), World(1)
    session = world.session
    outer = Entry(session, "parent", None, read(world), had_turn=True)
    Entry(other.session, "parent", None, read(other), had_turn=True)
    Entry(session, "parent", None, world.acquire(b"another"))
    inner = Entry(session, "parent", None, read(world))
    child = copy_context()
    inner.leave()
    assert child.run(near, session, "child", b"k") == [outer]
    assert child.run(may_skip_queue, session, "child", b"k")
    assert not Context().run(may_skip_queue, session, "child", b"k")
    outer.leave()
    assert not child.run(near, session, "child", b"k")


def test_blocks_that_overlap_for_ever_keep_few_records():
    def count():
        return sum(type(each) is Entry for each in gc.get_objects())

    world = World(1)
    hold, window, before = world.acquire(), deque(), count()
    for _ in range(1000):
        window.append(Entry(world.session, "me", None, hold))
        if len(window) > 5:
            window.popleft().leave()
    assert count() - before < 10


def test_a_context_that_had_very_many_nested_blocks_is_freed_without_a_stack_overflow():
    def nest():
        entries = [Entry(world.session, i, None, hold) for i in range(100_000)]
        ended.append(all([entry.leave() for entry in reversed(entries)]))  # noqa: C419

    world, ended = World(1), []
    hold, size = world.acquire(), threading.stack_size(1 << 20)
    try:
        (thread := threading.Thread(target=nest)).start()
    finally:
        threading.stack_size(size)
    thread.join()
    assert ended == [True]
