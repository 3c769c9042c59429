"""Turns on the log of steps in each Python process that has this folder in its `PYTHONPATH`.

`pytest --steps` arranges that. The records are appended to the file `$STEPS_FILE`, or discarded.
"""

import logging
import os


class Handler(logging.Handler):
    """Opens the file for each record, because tests count descriptors."""

    def emit(self, record: logging.LogRecord) -> None:
        line = f"{record.process} {record.getMessage()}\n"
        if path := os.environ.get("STEPS_FILE"):
            with open(path, "a") as file:
                file.write(line)


logger = logging.getLogger("redlock_fast.steps")
logger.setLevel(logging.DEBUG)
logger.addHandler(Handler())
logger.propagate = False  # tests compare the other records exactly
