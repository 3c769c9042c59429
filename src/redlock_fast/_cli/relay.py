"""Relay signals from the front process of `run`, through the holder, to the command.

Only the holder can signal the command safely: as its parent, it knows whether the process id is
still in use. Signal numbers travel over a socket, and SIGCHLD wakes the holder to read them.
"""

from __future__ import annotations

import atexit
import os
import signal
import socket
from contextlib import suppress

from redlock_fast._cli.processes import has_default_action, may_be_stopped, reap, tell

CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
_STOPS = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
_FROM_TERMINAL = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH, *_STOPS}
_SI_KERNEL = 0x80  # <asm-generic/siginfo.h>


class Relay:
    """The connection between front and holder. Create it before the fork."""

    def __init__(self) -> None:
        self._front, self._holder = socket.socketpair()
        self._terminal_stop = self._relayed_stop = False  # since the last SIGCONT

    def announce(self, command: int) -> None:
        """In the holder: send the command's process id to the front."""
        self._holder.send(b"%d" % command)
        self._front.close()
        atexit.register(self._holder.close)

    def receive(self) -> bytes:
        """In the holder: return the numbers of the signals that are waiting, in order."""
        try:
            return self._holder.recv(65536, socket.MSG_DONTWAIT)
        except OSError:  # none is waiting, or one of the two processes is exiting
            return b""

    def forward_until_exit(self, holder: int) -> int:
        """In the front, with all signals blocked: relay them, and return the holder's exit code."""
        self._holder.close()
        with self._front:
            command = int(self._front.recv(32) or 0)
            while (code := reap(holder)) is None:
                received = signal.sigwaitinfo(CATCHABLE)
                if received.si_signo != signal.SIGCHLD:
                    self._forward(received, holder, command)
        return code

    def _forward(self, received: signal.struct_siginfo, holder: int, command: int) -> None:
        number = received.si_signo
        delivered = _is_from_terminal(received)
        if number in _STOPS:
            self._terminal_stop |= delivered
            self._relayed_stop |= not delivered
        elif number == signal.SIGCONT:
            # `fg` and `bg` signal the whole job. A second SIGCONT could undo the next Ctrl-Z.
            delivered = self._terminal_stop and not self._relayed_stop and _was_resumed(command)
            self._terminal_stop = self._relayed_stop = False
        stops = number in _STOPS and (delivered or has_default_action(command, number))
        if not delivered:
            with suppress(ConnectionError):  # the holder has exited
                self._front.send(bytes([number]), socket.MSG_NOSIGNAL)
            tell([holder], signal.SIGCHLD)
        # The shell learns that a job has stopped from this process. Raising a stop signal would
        # discard a SIGCONT that has arrived since.
        if stops and signal.SIGCONT not in signal.sigpending():
            signal.raise_signal(number)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
            signal.pthread_sigmask(signal.SIG_BLOCK, [number])


def _is_from_terminal(received: signal.struct_siginfo) -> bool:
    """Return whether the terminal sent a signal to the whole job."""
    if received.si_signo == signal.SIGHUP and os.getsid(0) == os.getpid():
        return False  # a hang-up goes to the session leader alone
    return received.si_code == _SI_KERNEL and received.si_signo in _FROM_TERMINAL


def _was_resumed(command: int) -> bool:
    """Return whether the command runs, or the job has been stopped again already."""
    return not may_be_stopped(command) or bool(_STOPS & signal.sigpending())
