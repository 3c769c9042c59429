"""What a tag must pass before it publishes, and that the other checks still run."""

import json
import re
import shlex
from collections import Counter
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
CI, RELEASE, WEEKLY = (f".github/workflows/{name}.yml" for name in ("ci", "release", "canary"))


def jobs_of(workflow):
    return yaml.safe_load((ROOT / workflow).read_text())["jobs"]


def with_called_jobs(job):
    if "uses" not in job:
        return [job]
    return [each for called in jobs_of(job["uses"]).values() for each in with_called_jobs(called)]


def triggers_of(workflow):
    return yaml.safe_load((ROOT / workflow).read_text())[True]  # YAML reads `on` as true


def all_jobs_of(workflow):
    return [each for job in jobs_of(workflow).values() for each in with_called_jobs(job)]


def names_before_publishing():
    jobs = jobs_of(RELEASE)
    names = ["publish"]
    for name in names:
        needs = jobs[name].get("needs", [])
        names += sorted(({needs} if isinstance(needs, str) else set(needs)) - set(names))
    return names


def jobs_before_publishing():
    jobs = jobs_of(RELEASE)
    return [job for name in names_before_publishing() for job in with_called_jobs(jobs[name])]


def platforms_of(workflow):
    listed = json.loads(jobs_of(workflow)["wheels"]["with"]["platforms"])
    return {each["platform"].partition("_")[0] for each in listed}


def targets_in(script):
    """The targets of each `make` command in a shell script."""
    code = re.sub(r"(?m)(^|\s)#.*", "", script).replace("\\\n", " ")
    commands = re.findall(r"(?<![\w-])make\s([^\n;&|]*)", code)
    return [word for command in commands for word in shlex.split(command) if "=" not in word]


def targets_of(job):
    targets = [target for step in job["steps"] for target in targets_in(step.get("run", ""))]
    if "test-all" in targets:
        targets.remove("test-all")
        targets += job["strategy"]["matrix"]["part"]
    return targets


@pytest.fixture(scope="module")
def parts():
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", " ")
    found = re.search(r"(?m)^PARTS := (.*)", makefile)[1].split()
    assert set(found) <= set(re.findall(r"(?m)^([a-z-]+):", makefile))
    return found


@pytest.fixture(scope="module")
def released():
    """Maps each target to the number of times that the jobs of a release name it."""
    return Counter(target for job in jobs_before_publishing() for target in targets_of(job))


def test_a_release_needs_no_target_that_the_local_checks_lack(parts, released):
    # `make ci` is .ci/run itself, and its `make test` begins with `setup`.
    local = {"ci", "setup", *targets_in((ROOT / ".ci/run").read_text()), *parts}
    assert released.keys() - local == set()


def test_a_tag_waits_only_for_the_ordinary_tests_the_checks_the_package_and_manylinux():
    assert set(names_before_publishing()) == {"publish", "ci", "check-tag"}
    assert jobs_of(RELEASE)["ci"]["uses"] == f"./{CI}"
    gate = {"tests", "servers", "checks", "documentation", "package", "wheels"}
    assert jobs_of(CI).keys() - {"all"} == set(jobs_of(CI)["all"]["needs"]) == gate
    assert jobs_of(CI)["tests"]["strategy"]["matrix"]["python"] == ["3.14", "3.15"]
    assert platforms_of(CI) == {"manylinux"}
    assert platforms_of(".github/workflows/best-effort.yml") == {"musllinux", "macosx", "win"}


def test_each_part_of_test_all_runs_once_in_a_release_or_weekly(parts, released):
    assert triggers_of(WEEKLY).keys() == {"schedule", "workflow_dispatch"}
    runs = released + Counter(target for job in all_jobs_of(WEEKLY) for target in targets_of(job))
    assert {part: runs[part] for part in parts} == dict.fromkeys(parts, 1)


def test_a_release_that_is_started_by_hand_publishes_nothing():
    assert triggers_of(RELEASE) == {"push": {"tags": ["v[0-9]*"]}, "workflow_dispatch": None}
    conditions = {name: job["if"] for name, job in jobs_of(RELEASE).items() if "environment" in job}
    assert conditions == {
        "publish": "github.event_name == 'push'",
        "publish-best-effort": "${{ !cancelled() && needs.publish.result == 'success' }}",
    }


@pytest.mark.parametrize(
    ("script", "targets"),
    [
        ("make a b PYTHON=python MARKS='not slow'", ["a", "b"]),
        ("cd x && make a | cat\nsudo make \\\n  b # make c", ["a", "b"]),
        ("# `make a` is left out\ncmake b", []),
    ],
)
def test_the_targets_of_a_script_are_found(script, targets):
    assert targets_in(script) == targets
