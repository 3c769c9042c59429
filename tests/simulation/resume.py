"""A pytest plugin with which `flips` finds the test that ended a run, and goes on after it.

pytest's own `--stepwise` saves nothing if the process crashes or is killed.
"""

from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption(
        "--begun", type=Path, help="skip the tests in this file, and add those that run"
    )


def pytest_collection_modifyitems(config, items):
    begun = set(config.getoption("begun").read_text().splitlines())
    items[:] = [item for item in items if item.nodeid not in begun]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with item.config.getoption("begun").open("a") as file:
        print(item.nodeid, file=file)
    return (yield)
