"""Exit statuses of `redlock-fast`. They follow sysexits.h where it covers the case."""

from typing import Final

DONE: Final = 0
NO: Final = 1  # a negative result: the lock is not held, or `doctor` found a problem
WRONG_USE: Final = 64
NO_QUORUM: Final = 69
INTERNAL_ERROR: Final = 70
TAKEN: Final = 75  # trying again later may help
LOST: Final = 79
# The shell's conventional statuses. Otherwise `run` exits with its command's status.
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
SIGNALLED: Final = 128  # plus the signal's number
