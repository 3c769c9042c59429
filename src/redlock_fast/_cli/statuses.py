"""Exit statuses of `redlock-fast`. Where sysexits.h has a number for the case, it is that one."""

from typing import Final

DONE: Final = 0
NO: Final = 1  # the lock is free; something was found to complain about
WRONG_USE: Final = 64
NO_QUORUM: Final = 69
TAKEN: Final = 75  # trying again later may help
LOST: Final = 79
# As shells have them; `run` ends with that of its command otherwise.
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
SIGNALLED: Final = 128  # and the signal's number
