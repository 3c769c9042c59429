from typing import Self, final

from redlock_fast._io.threads.thread_runner import ThreadRunner

@final
class IdleReads:
    for_deletes: bool
    def __new__(cls, io: ThreadRunner) -> Self: ...
