"""Pins all that the library changes in its process, as docs/reference/platforms.md lists it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from redlock_fast._platform.sockets import SELECTABLE

pytestmark = pytest.mark.extra


def footprint(*args):
    command = [sys.executable, Path(__file__).with_name("footprint.py"), *args]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.linux("/proc")
def test_the_import_and_a_first_tls_lock_change_only_what_the_manual_lists(
    masters, make_tls_front, tls_path
):
    url = make_tls_front(masters[0]).url
    found = footprint(url, *footprint(url)["modules"])
    del found["modules"]
    descriptors = {"socket": 1, "[eventpoll]": 1, "[eventfd]": 1} if SELECTABLE else {"socket": 3}
    threads = {"thread": 2 if tls_path.expected == "native" else 1}
    assert found == {
        "import": {
            "hooks": {"fork hooks": 5, "exit hooks": 2},
            "loggers": {"redlock_fast": 1, "redlock_fast.steps": 1},
            "linecache": {"redlock_fast": 1},
        },
        "lock": {"hooks": {"fork hooks": 1}, "threads": threads, "descriptors": descriptors},
        "closed": {"hooks": {"fork hooks": 1}},
        "drop-in": {"hooks": {"exit hooks": 1}},
    }
