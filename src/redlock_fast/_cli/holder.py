"""The process that holds the lock of `run`: starts the command, and ends it in time.

It is the parent of the command, and adopts all orphans among those that descend from it. So it
finds all that has to end before another client can have the lock. It has a session of its own:
Ctrl-Z or `kill -9 %1`, which the command gets with the whole job, does not keep it from its work.
"""

from __future__ import annotations

import errno
import json
import os
import select
import shutil
import signal
from collections.abc import Iterable
from contextlib import suppress
from types import FrameType
from typing import Any, NoReturn

from redlock_fast._api.lock import BaseLock
from redlock_fast._cli import statuses
from redlock_fast._cli.messages import say
from redlock_fast._cli.processes import (
    adopt_orphans,
    descendants,
    hear_of_parent,
    initial_environment,
    memory_file,
    reap,
    tell,
)
from redlock_fast._cli.relay import CATCHABLE, Relay
from redlock_fast._cli.text import masked, printable
from redlock_fast._platform.clock import now_ns

# What a command leaves running may end by itself for so long: a `tee` writes its last lines.
_LINGER_NS = 500_000_000
# ... and has so long at most from SIGTERM to SIGKILL.
_PATIENCE_NS = 5_000_000_000
# Waits are no longer than so: their clock stands still while the machine is suspended.
_LOOK_NS = 1_000_000_000
# Between two looks for processes that have to die, unless one dies before.
_KILL_NS = 100_000_000


class CommandGuard:
    """Guards one command. Made before there are threads, as it forks.

    Args:
        front: the parent, which the shell knows. If it is killed, the command is.
        relay: brings the signals that the front receives.
        name: of the lock.
        command: the words.
        grace_ns: between SIGTERM and the end of the lock.
        mask: signals that are blocked for the command.

    Attributes:
        code: when the command has ended: its exit status, or a signal's number, negated.
    """

    def __init__(
        self,
        front: int,
        relay: Relay,
        name: str,
        command: list[str],
        grace_ns: int,
        mask: Iterable[int],
    ) -> None:
        self.code: int | None = None
        self._front = front
        self._relay = relay
        self._unread = self._relaying = False
        self._grace_ns = grace_ns
        self._waits = True  # for the lock
        adopt_orphans()
        grant, self._grant = os.pipe()
        self._command = os.fork()
        if not self._command:
            os.close(self._grant)
            _become(name, command, grant, mask)
        os.close(grant)
        os.setsid()
        relay.announce(self._command)
        self._wake, wake = os.pipe()
        os.set_blocking(self._wake, False)
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)

    def listen(self) -> None:
        """Pass relayed signals to the command, including those that have already arrived.

        Signals sent straight to this process are ignored: systemd sends them to all processes of a
        service, the command among them.

        Until `run`, KeyboardInterrupt says that there is no need to wait for the lock any more.
        """
        for number in CATCHABLE:
            signal.signal(number, self._hear if number == signal.SIGCHLD else signal.SIG_IGN)
        hear_of_parent(signal.SIGCHLD)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, CATCHABLE)
        self._hear(signal.SIGCHLD, None)  # the parent may have ended before

    def _hear(self, _number: int, _frame: FrameType | None) -> None:
        # Python may enter a handler again while it runs, and SIGCONT must not overtake a stop.
        self._unread = True
        while self._unread and not self._relaying:
            self._relaying, self._unread = True, False
            if numbers := self._relay.receive():
                tell([self._command] if self.code is None else descendants(), *numbers)
            self._relaying = False
        if self._waits:
            self._reap()
            if self._is_over():
                self._waits = False
                raise KeyboardInterrupt

    def _is_over(self) -> bool:
        """Has the command ended, or the process that the shell knows?"""
        return self.code is not None or os.getppid() != self._front

    def run(self, lock: BaseLock) -> bool:
        """Run the command to its end, with all that it has started.

        Returns:
            Whether it has ended by itself. Else the lock could not be kept.
        """
        self._waits = False
        deadline_ns = now_ns() + int(lock.remaining() * 1e6)
        facts = [os.getpid(), lock.token, f"{deadline_ns / 1e9:.3f}", str(lock.fence or "")]
        with suppress(BrokenPipeError):  # it was killed before
            os.write(self._grant, json.dumps(facts).encode())
        while not self._is_over():
            now = now_ns()
            left_ns = int(lock.remaining() * 1e6)
            if left_ns <= self._grace_ns:
                break
            deadline_ns = now + left_ns
            self._pause(left_ns - self._grace_ns)
        ended = self._is_over()
        patience_ns = self._grace_ns // 2
        term_ns = now_ns()
        if ended:
            patience_ns = min(patience_ns, _PATIENCE_NS)
            term_ns += _LINGER_NS
        term_ns = min(term_ns, deadline_ns - self._grace_ns)
        if not self._all_end(term_ns):
            left = descendants()
            tell(left, signal.SIGTERM, signal.SIGCONT)
            if self.code is not None and left:
                say(f"processes that the command has left running are ended: {len(left)}")
            self._all_end(term_ns + patience_ns)
            while not self._all_end(0):
                tell(descendants(), signal.SIGKILL)
                self._pause(_KILL_NS)
        return ended

    def _all_end(self, until_ns: int) -> bool:
        """Wait until then for the command and all that it has started; not if the front is gone."""
        while self.code is None or descendants():
            left_ns = until_ns - now_ns()
            if left_ns <= 0 or os.getppid() != self._front:
                return False
            self._pause(left_ns)
        return True

    def _pause(self, ns: int) -> None:
        """Wait for a signal, so long at most."""
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        if poll.poll(min(ns, _LOOK_NS) / 1e6):
            os.read(self._wake, 4096)
        self._reap()

    def _reap(self) -> None:
        code = reap(self._command)
        if code is not None:
            self.code = code


def _become(name: str, command: list[str], grant: int, mask: Iterable[int]) -> NoReturn:
    """Become the command when the lock is there, in the caller's process group and terminal."""
    status = statuses.NOT_EXECUTABLE
    try:
        hear_of_parent(signal.SIGKILL)
        # What Python has changed. What the caller ignores stays ignored, as `nohup` wants it.
        for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
            if number != signal.SIGINT or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        given = os.read(grant, 4096)
        if given:
            holder, token, deadline, fence = json.loads(given)
            if os.getppid() == holder:
                _execute(command, _environment(name, token, deadline, fence))
    except FileNotFoundError as error:
        say(f"{printable(masked(command[0]))}: {error.strerror}")
        status = statuses.NOT_FOUND
    except OSError as error:
        say(f"{printable(masked(command[0]))}: {error.strerror}")
    finally:
        os._exit(status)


def _environment(name: str, token: str, deadline: str, fence: str) -> dict[str, Any]:
    file = memory_file("token", inheritable=True)
    os.write(file, token.encode())
    os.lseek(file, 0, os.SEEK_SET)
    return {
        **initial_environment(),
        "REDLOCK_NAME": name,
        "REDLOCK_TOKEN_FD": str(file),
        "REDLOCK_DEADLINE": deadline,
        "REDLOCK_FENCE": fence,  # and not that of an outer `run`
    }


def _execute(command: list[str], environment: dict[str, Any]) -> None:
    try:
        os.execvpe(command[0], command, environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # A script that does not name its shell.
    path = shutil.which(command[0]) or command[0]
    os.execve("/bin/sh", ["sh", path, *command[1:]], environment)
