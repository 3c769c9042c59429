"""The rules by which the soak judges logs, and by which two builds are compared."""

import random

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


def test_a_failure_in_a_healthy_phase_is_false():
    assert found([(5, "timeout"), (6, "recovered")]) == ["false failures"]


def test_a_failed_call_explains_only_a_silence():
    assert found([(5, "timeout"), (6, "recovered")], failed_calls=[5]) == []
    assert found([(5, "closed"), (6, "recovered")], failed_calls=[5]) == ["false failures"]


def test_an_outage_must_be_logged_by_a_client_that_runs():
    assert found([(11, "refused"), (16, "recovered")], [(10, 15)]) == []
    assert found([], [(10, 15)]) == ["unlogged outages"]
    assert found([], [(10, 15)], stalls=[(11, 14)]) == []


def test_only_a_repeated_recovery_may_be_logged_late():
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


def test_an_untrue_log_counts_although_the_old_build_has_it_too():
    untrue = report(untruths={"false failures": ["timeout"]})
    assert outcomes(*[(untrue, untrue)] * 3) == {"log: false failures": "regressed"}


def test_two_holders_count_even_once():
    run = report(), report(breaches=["two holders"])
    assert outcomes(run) == {"the new build broke the run": "regressed"}


@pytest.mark.extra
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
def test_how_often_a_case_with_these_failure_rates_is_listed(old, new, least, most):
    def case(rate, seed):
        draw = random.Random(seed)
        return lambda: {"subject": "failed"} if draw.random() < rate else {}

    builds = case(old, 0), case(new, 1)
    listed = sum(repeat_case(*builds)[0] == "regressed" for _ in range(1000))
    assert least <= listed / 1000 <= most, listed
