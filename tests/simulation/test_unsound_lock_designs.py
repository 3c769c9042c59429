"""The simulator rejects the tempting, unsound designs of semaphores, read locks and groups."""

import logging

import pytest
from support.world import NIL

from redlock_fast._locking.kinds import group, semaphore
from redlock_fast._locking.request import READER
from simulation import faults, run
from simulation.scenarios.kinds import Kinds, lock_all, write_lock
from simulation.server import Server

pytestmark = pytest.mark.extra


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "redlock_fast")


class WaitingGroups(Kinds):
    """Groups with short ttls wait for their locks, while their process or a server pauses."""

    actions = {lock_all: 6, write_lock: 4} | dict.fromkeys([faults.stop, faults.hang], 2)
    ttls_ms = (300,)


def is_found(*symptoms, scenario=Kinds):
    failures = (run.failure(scenario, seed, n=3) for seed in range(200))
    return any(symptom in why for why in failures for symptom in symptoms)


def test_the_simulator_catches_a_semaphore_that_counts_holders_per_master(monkeypatch):
    def counting(server, name, words, now, sound=Server.run_readers):
        is_permit = name == "share" and words[0] in server.world.permits
        holders = server.get(words[0], now) if is_permit else None
        full = sum(now < end for end in (holders or {}).values()) >= server.world.limit
        return NIL if full else sound(server, name, words, now)

    monkeypatch.setattr(Server, "run_readers", counting)
    monkeypatch.setattr(semaphore, "PERMIT", READER)
    assert is_found("more holders than its limit")


def test_the_simulator_catches_a_reader_release_that_deletes_the_whole_key(monkeypatch):
    def deleting(server, name, words, now, sound=Server.run_readers):
        if name == "share release" and server.expiry_ns(*words[:2]):
            return server.free(words[0])
        return sound(server, name, words, now)

    monkeypatch.setattr(Server, "run_readers", deleting)
    assert is_found("claims more time", "two callers")


def test_the_simulator_catches_a_refused_group_that_keeps_some_of_its_locks(monkeypatch):
    monkeypatch.setattr(group, "send_releases", lambda *_: None)
    assert is_found("waits for a lock that is free", "keeps waiting state", "still has")


def test_the_simulator_catches_a_group_granted_after_one_of_its_locks_was_lost(monkeypatch):
    assert not run.failure(WaitingGroups, 0, n=3)
    monkeypatch.setattr(group, "first_lost", lambda *_: None)
    assert is_found("held in part", scenario=WaitingGroups)
