"""A release needs only `make` targets that `.ci/run` or `make test-all` runs too."""

import re
import shlex
from collections import Counter
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]


def jobs_of(workflow):
    return yaml.safe_load((ROOT / workflow).read_text())["jobs"]


def with_called_jobs(job):
    if "uses" not in job:
        return [job]
    return [each for called in jobs_of(job["uses"]).values() for each in with_called_jobs(called)]


def jobs_before_publishing():
    jobs = jobs_of(".github/workflows/release.yml")
    names = ["publish"]
    for name in names:
        needs = jobs[name].get("needs", [])
        names += sorted(({needs} if isinstance(needs, str) else set(needs)) - set(names))
    return [job for name in names for job in with_called_jobs(jobs[name])]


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


def test_a_release_runs_each_part_of_test_all_once(parts, released):
    assert {part: released[part] for part in parts} == dict.fromkeys(parts, 1)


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
