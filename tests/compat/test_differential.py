"""Run `differential/run.py` with a few seeds. `make peer-suites` runs it with many."""

import subprocess
import sys
from pathlib import Path

import pytest
from compat.differential.libraries import LIBRARIES
from compat.differential.permitted import PERMITTED

HERE = Path(__file__).parent


@pytest.mark.extra
@pytest.mark.linux("fork")
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_drop_in_differs_from_its_original_only_as_permitted(library):
    command = [sys.executable, HERE / "differential/run.py", library, "--seeds", "0:3"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_permitted_difference_is_in_the_guide():
    guide = " ".join((HERE.parents[1] / "docs/guides/migrating.md").read_text("utf-8").split())
    assert [words for words in PERMITTED if words not in guide] == []
