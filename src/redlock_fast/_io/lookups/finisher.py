"""Completes the queries that outlast their lookup, so that a slow Sentinel is subscribed too."""

from weakref import WeakSet

from redlock_fast._io.lookups.survey import Survey
from redlock_fast._platform.background import Daemon, may_start, report_failure

# These threads belong to no pool of the resolver, so a silent Sentinel delays no lookup.
_MAX_THREADS = 8


class _Finisher:
    """The thread of one survey. It has the members with which `_platform.background` pauses it."""

    is_native = False
    _are_ending = False  # shared, so that a fork waits for all threads at once

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._daemon = Daemon()

    def start(self) -> None:
        if not self._daemon.running and may_start(self):
            _Finisher._are_ending = False
            try:
                self._daemon.start(self._run)
            except RuntimeError:
                self._survey.close()

    def end(self) -> None:
        _Finisher._are_ending = True
        self._daemon.join()

    def forget(self) -> None:
        _finishers.discard(self)

    at_exit = forget

    def _run(self) -> None:
        try:
            self._survey.finish(lambda: self._are_ending)
        except BaseException:  # noqa: BLE001 - it is logged
            report_failure("a job in the background failed")
            self._survey.close()


_finishers: WeakSet[_Finisher] = WeakSet()


def finish(survey: Survey) -> None:
    """Finish a lookup's other queries if a thread is free. Otherwise later lookups subscribe."""
    if survey.is_unfinished() and len(_finishers) < _MAX_THREADS:
        _finishers.add(finisher := _Finisher(survey))
        finisher.start()
    else:
        survey.close()
