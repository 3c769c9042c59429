"""Run `differential/run.py` with a few seeds. `make peer-suites` runs it with many."""

import subprocess
import sys
from pathlib import Path

import pytest
from compat.differential.libraries import LIBRARIES
from compat.differential.permitted import permission
from compat.differential.sequences import Setup, Step

COMPAT = Path(__file__).parents[1]


@pytest.mark.extra
@pytest.mark.linux("fork")
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_drop_in_differs_from_its_original_only_as_permitted(library):
    command = [sys.executable, COMPAT / "differential/run.py", library, "--seeds", "0:3"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("verb", "fault", "results", "keys", "permitted"),
    [
        ("acquire", "outage", ("False", "True"), "--- --- ccc", True),
        ("acquire", "empty restart", ("False", "True"), "rrr --- ccc", True),
        ("acquire", "outage", ("False", "True"), "rrr rrr ccc", False),
        ("acquire", "outage", ("False", "True"), "--- --- c--", False),
        ("acquire", "outage", ("True", "False"), "--- ccc ---", False),
        ("acquire", None, ("False", "True"), "--- --- ccc", False),
        ("extend", "empty restart", ("ExtendUnlockedLock", "None"), "ccc --- ccc", False),
        ("block", "outage", ("None", "None"), "--- --c ---", True),
        ("block", "outage", ("None", "None"), "--- --- --c", False),
        ("block", "outage", ("None", "None"), "--r --r ---", False),
    ],
)
def test_the_keys_decide_whether_doing_better_than_pottery_is_permitted(
    verb, fault, results, keys, permitted
):
    """`keys` has each server's owner: before, after pottery's call, and after the drop-in's."""
    key = {"-": (None, -2), "c": ("p0o0", 99_000), "r": ("rival", 99_000)}
    before, *after = ([key[owner] for owner in row] for row in keys.split())
    step = Step(0, 0, 0, verb, [], fault, 3, results, [before] * 2, after, "owner")
    setup = Setup([[(100, False)]], retries=0, decode=False, tls=True, direct=False)
    assert bool(permission("pottery", setup, [step])) == permitted


@pytest.mark.parametrize(
    ("owner", "result", "permitted"),
    [(None, "False", True), (None, "True", False), ("p0o0", "False", False)],
)
def test_owned_may_skip_the_server_in_an_outage_only_for_a_lock_that_is_not_held(
    owner, result, permitted
):
    keys = [[(owner, 99_000 if owner else -2)]] * 2
    step = Step(0, 0, 0, "owned", [], "outage", 1, ("ConnectionError", result), keys, keys, "")
    setup = Setup([[(100, False)]], retries=0, decode=False, tls=False, direct=True)
    assert bool(permission("redis_py", setup, [step])) == permitted


@pytest.mark.parametrize(
    ("direct", "fault", "keys", "permitted"),
    [
        (True, "empty restart", "-c-", True),
        (True, "empty restart", "--c", False),  # the fault affects only the first two servers
        (True, "empty restart", "cc-", False),
        (True, None, "-c-", False),
        (False, "empty restart", "-c-", False),
    ],
)
def test_only_the_direct_path_may_leave_a_key_on_a_late_server_as_pottery_does(
    direct, fault, keys, permitted
):
    free = [(None, -2)] * 3
    ours = [("p0o0", 99_000) if owner == "c" else (None, -2) for owner in keys]
    step = Step(0, 0, 0, "block", [], fault, 2, ("None", "None"), [free] * 2, [free, ours], "owner")
    setup = Setup([[(100, False)]], retries=20, decode=False, tls=False, direct=direct)
    assert bool(permission("pottery", setup, [step])) == permitted


@pytest.mark.parametrize(
    ("owner", "first", "permitted"),
    [
        ("chosen", "ConnectionError", True),
        (None, "ConnectionError", False),
        ("chosen", "None", False),
    ],
)
def test_a_release_may_succeed_without_the_key_only_after_a_failed_release_of_that_key(
    owner, first, permitted
):
    held, free = [[(owner, 99_000 if owner else -2)]] * 2, [[(None, -2)]] * 2
    steps = [
        Step(0, 0, 0, "release", [], "empty restart", 1, (first, first), held, free, ""),
        Step(0, 0, 0, "release", [], None, 1, ("NotAcquired", "None"), free, free, ""),
    ]
    setup = Setup([[(100, True)]], retries=0, decode=False, tls=False, direct=False)
    assert bool(permission("python_redis_lock", setup, steps)) == permitted


@pytest.mark.parametrize(
    ("ttl", "result", "permitted"),
    [(-1, "ConnectionError", True), (99_000, "ConnectionError", False), (-1, "NotAcquired", False)],
)
def test_only_a_lock_without_a_timeout_may_expire_after_a_failed_release(ttl, result, permitted):
    held, free = [("chosen", ttl)], [(None, -2)]
    step = Step(
        0, 0, 0, "release", [], "outage", 1, (result,) * 2, [held] * 2, [held, free], "owner"
    )
    setup = Setup([[(None, True)]], retries=0, decode=False, tls=False, direct=False, lease=True)
    assert bool(permission("python_redis_lock", setup, [step])) == permitted


@pytest.mark.parametrize(
    ("verb", "result", "ttl", "permitted"),
    [("acquire", "True", -1, True), ("block", "None", 99_000, True), ("block", "None", -1, False)],
)
def test_no_difference_permits_a_key_that_stays_for_ever(verb, result, ttl, permitted):
    free, results = [(None, -2)], ("ConnectionError", result)
    step = Step(0, 0, 0, verb, [], "outage", 1, results, [free] * 2, [free, [("p0o0", ttl)]])
    setup = Setup([[(None, False)]], retries=0, decode=False, tls=False, direct=False)
    assert bool(permission("redis_py", setup, [step])) == permitted


@pytest.mark.parametrize(
    ("calls", "owners", "permitted"),
    [
        ([(0, "release", "outage"), (1, "acquire", None)], ("p0o0", None), True),
        ([(0, "release", None), (1, "acquire", None)], ("p0o0", None), False),
        ([(1, "acquire", None)], ("p0o0", None), False),
        ([(0, "release", "outage"), (1, "acquire", None)], ("rival", None), False),
        ([(1, "inherit", None)], (None, "rival"), True),
        ([(0, "inherit", None)], (None, "rival"), False),
        ([(1, "inherit", None)], (None, "p0o0"), False),
    ],
)
def test_the_calls_since_an_acquire_decide_how_a_shared_objects_release_may_differ(
    calls, owners, permitted
):
    after = [[(owner, 99_000 if owner else -2)] * 3 for owner in owners]
    before = [after[owners[0] is None]] * 2
    steps = []
    for caller, verb, fault in (0, "acquire", None), *calls, (0, "release", None):
        results = ("True" if verb == "acquire" else "None",) * 2
        steps.append(Step(0, 0, caller, verb, [], fault, 3, results, before, after, "owner"))
    setup = Setup([[(100, False)]], retries=0, decode=False, tls=False, direct=False)
    assert bool(permission("glasslion", setup, steps)) == permitted


@pytest.mark.parametrize(
    ("verbs", "keys", "permitted"),
    [
        (["acquire", "kill connections", "close client"], "c--", True),
        (["acquire", "kill connections", "close client"], "cc-", False),
        (["acquire", "kill connections"], "c--", False),
        (["acquire", "close client"], "c--", False),
        (["close client", "acquire", "kill connections"], "c--", False),
    ],
)
def test_a_release_may_miss_one_server_only_after_a_close_and_a_broken_connection(
    verbs, keys, permitted
):
    held = [[("p0o0", 99_000)] * 3] * 2
    ours = [("p0o0", 99_000) if owner == "c" else (None, -2) for owner in keys]
    steps = [Step(0, 0, 0, verb, [], None, 1, ("True",) * 2, held, held, "") for verb in verbs]
    after = [[(None, -2)] * 3, ours]
    steps.append(Step(0, 0, 0, "release", [], None, 1, ("None",) * 2, held, after, "owner"))
    setup = Setup([[(100, False)]], retries=0, decode=False, tls=False, direct=False)
    assert bool(permission("redlock_py", setup, steps)) == permitted
