"""`pytest --steps` runs the tests, and the Python programs that they start, with the log of steps.

Tests that count the client's threads, or its memory, then see the log's thread and buffer.
"""

import logging
import os
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest

from redlock_fast._drivers import step_writer

FOLDER = Path(__file__).with_name("steps_on")
LOGGER = logging.getLogger("redlock_fast.steps")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--steps", action="store_true", help="turn on the log of steps")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("steps") and not LOGGER.handlers:  # an xdist worker has inherited it
        runpy.run_path(str(FOLDER / "sitecustomize.py"))
        paths = [str(FOLDER), os.environ.get("PYTHONPATH")]
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


@pytest.fixture(autouse=True)
def _stop_step_writer(_nothing_is_left: None) -> Iterator[None]:
    """Do not let the log's thread stay until the next test."""
    yield
    while step_writer._thread.running:  # each call waits for only a second
        step_writer.finish()


class Steps(logging.Handler):
    """Collects the log of steps, whose thread passes records on a moment after they arise."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    @property
    def text(self) -> str:
        """The messages that have arrived."""
        return "\n".join(record.getMessage() for record in list(self.records))

    def finish(self) -> str:
        """Return the messages of all steps so far."""
        step_writer.finish()
        return self.text


@pytest.fixture
def step_log(monkeypatch: pytest.MonkeyPatch) -> Iterator[Steps]:
    """Turn on the log of steps, with one handler."""
    handler, level = Steps(), LOGGER.level
    monkeypatch.setattr(LOGGER, "handlers", [handler])
    monkeypatch.setattr(LOGGER, "propagate", False)
    LOGGER.setLevel(logging.DEBUG)
    yield handler
    LOGGER.setLevel(level)
    handler.finish()
