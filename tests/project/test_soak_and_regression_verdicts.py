"""How the soak test judges client logs, and how `make regressions` compares two builds."""

import random
import re
from pathlib import Path

import pytest
from tools.regressions import figures
from tools.regressions.repeats import repeat_case
from tools.soak import logs

MASTER = "host0.example:6379"


def found(records, outages=(), stalls=(), failed_calls=()):
    history = logs.History()
    history.outages = [("host0", *span) for span in outages]
    history.troubles = list(outages)
    records = [logs.Record(at, 30, MASTER, outcome, "") for at, outcome in records]
    client = logs.Witness(0, 60, records, list(stalls), list(failed_calls))
    return [what for what, _, _ in logs.findings(history, client)]


def test_a_failure_logged_while_servers_are_healthy_is_flagged_as_false():
    assert found([(5, "timeout"), (6, "recovered")]) == ["false failures"]


def test_a_failed_call_excuses_a_logged_timeout_but_not_a_logged_disconnect():
    assert found([(5, "timeout"), (6, "recovered")], failed_calls=[5]) == []
    assert found([(5, "closed"), (6, "recovered")], failed_calls=[5]) == ["false failures"]


def test_an_unlogged_outage_is_flagged_unless_the_client_was_stalled():
    assert found([(11, "refused"), (16, "recovered")], [(10, 15)]) == []
    assert found([], [(10, 15)]) == ["unlogged outages"]
    assert found([], [(10, 15)], stalls=[(11, 14)]) == []


def test_a_late_recovery_log_is_flagged_unless_the_outage_is_a_repeat():
    first, outages = [(11, "refused"), (16, "recovered")], [(10, 15), (20, 25)]
    assert found([(11, "refused"), (25, "recovered")], outages[:1]) == ["unlogged recoveries"]
    assert found([*first, (21, "refused"), (35, "recovered")], outages) == []
    assert found([*first, (21, "refused")], outages) == ["unlogged recoveries"]


def report(untruths=(), breaches=(), **counts):
    healthy = {"calls": 500, "connections": 10, "failed calls": 0} | counts
    return {
        "figures": {"healthy": healthy},
        "examples": {},
        "untruths": dict(untruths),
        "breaches": breaches,
    }


def outcomes(*runs):
    _, differences = figures.judge(iter(runs).__next__)
    return {what: outcome for what, (outcome, _) in differences.items()}


def test_a_figure_has_regressed_only_if_each_run_shows_it():
    same, worse = (report(), report()), (report(), report(connections=60))
    assert outcomes(same) == outcomes(worse[::-1]) == {}
    assert outcomes(worse, worse, same) == {"healthy: connections": "intermittent"}
    assert outcomes(worse, worse, worse) == {"healthy: connections": "regressed"}


def test_a_false_log_record_is_a_regression_even_if_the_old_build_has_it_too():
    untrue = report(untruths={"false failures": ["timeout"]})
    assert outcomes(*[(untrue, untrue)] * 3) == {"log: false failures": "regressed"}


def test_two_holders_in_a_single_run_are_a_regression():
    run = report(), report(breaches=["two holders"])
    assert outcomes(run) == {"the new build broke the run": "regressed"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "least", "most"),
    [
        (0.55, 0.55, 0, 0.003),
        (0.2, 0.2, 0, 0.003),
        (0, 1, 1, 1),
        (0.5, 1, 0.25, 1),
        (0, 0.6, 0.5, 1),
    ],
)
def test_a_flaky_case_is_listed_as_regressed_only_if_its_failure_rate_has_risen(
    old, new, least, most
):
    def case(rate, seed):
        draw = random.Random(seed)
        return lambda: {"subject": "failed"} if draw.random() < rate else {}

    builds = case(old, 0), case(new, 1)
    listed = sum(repeat_case(*builds)[0] == "regressed" for _ in range(1000))
    assert least <= listed / 1000 <= most, listed


@pytest.mark.parametrize(
    ("found", "lists_excused", "outcome", "texts"),
    [
        ({}, True, "work", []),
        ({"subject": "NoQuorum"}, False, "excused", []),
        ({"subject": "NoQuorum"}, True, "excused", ["NoQuorum"]),
        ({"subject": "NoQuorum", "two-holders": "twice"}, False, "work in neither", ["twice"]),
    ],
)
def test_a_problem_of_both_builds_counts_unless_it_is_excused(found, lists_excused, outcome, texts):
    result = repeat_case(
        found.copy, found.copy, ["two-holders"], lambda kinds: kinds - {"subject"}, lists_excused
    )
    assert result == (outcome, [f"in 1 of 1 runs (old: 1): {text}" for text in texts])


def test_the_tools_that_also_run_on_old_builds_import_no_private_module_but_the_clock():
    """A private module may have another name in the last release."""
    tools = Path(figures.__file__).parents[1]
    names = ("ordinary", "regressions", "soak", "sweep")
    sources = [path.read_text("utf-8") for name in names for path in (tools / name).rglob("*.py")]
    private = set(re.findall(r"(?:from|import) (redlock_fast\._[\w.]+)", "".join(sources)))
    assert private == {"redlock_fast._platform.clock"}
