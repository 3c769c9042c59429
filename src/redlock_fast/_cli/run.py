"""Run a command while holding a lock, so that it runs once at a time on all machines.

The lock is renewed while the command runs, and released when it has ended. If the servers are away
for too long, the command gets SIGTERM, and SIGKILL before another client can have the lock. So do
all processes that it has started. Those that it leaves running are ended half a second after it.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import time
import traceback
from datetime import timedelta
from typing import Any

from redlock_fast import LockLost, NoQuorum, NotAcquired, Redlock
from redlock_fast._cli import statuses
from redlock_fast._cli.durations import duration
from redlock_fast._cli.holder import RELAY, Holder
from redlock_fast._cli.messages import say
from redlock_fast._cli.processes import adopt_orphans, descendants, die_of, reap, tell
from redlock_fast._cli.settings import client_settings

_PASSED_ON = {
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM),
    *(signal.SIGUSR1, signal.SIGUSR2),
}
_SI_KERNEL = 0x80  # <asm-generic/siginfo.h>
# So long it waits without a word for servers that do not answer.
_SILENCE = timedelta(seconds=5)
# What does not pass by itself.
_FINAL = {"CONFIG", "NOPERM", "UNCOUNTED"}


def arguments(parser: argparse.ArgumentParser) -> None:
    """The lock, how to wait for it, and the command."""
    parser.usage = "redlock-fast run NAME [options] -- COMMAND [ARGUMENT ...]"
    parser.epilog = """\
        The command finds in its environment: REDLOCK_NAME; REDLOCK_TOKEN_FD, the number of a
        descriptor to read the token from; REDLOCK_DEADLINE, until when the lock lasts if it is not
        renewed, in seconds since the start of the machine (the first number of /proc/uptime).
        Exit status: the command's, or 128 and the number of the signal that ended it; 64 wrong use,
        69 too few servers answer, 75 the lock is taken, 79 the lock was lost, 126 and 127 the
        command cannot be run.
        """
    parser.add_argument("name", metavar="NAME", help="of the lock")
    parser.add_argument("stray", nargs="*", help=argparse.SUPPRESS)
    parser.add_argument(
        "--ttl",
        type=duration,
        default="30s",
        help="how long the lock stays if this machine dies (30s)",
    )
    waiting = parser.add_mutually_exclusive_group()
    waiting.add_argument(
        "--wait",
        type=duration,
        default=math.inf,
        metavar="TIME",
        help="for a lock that is taken; default: as long as it takes",
    )
    waiting.add_argument(
        "--try",
        action="store_const",
        const=None,
        dest="wait",
        help="do not wait: if the lock is taken, end with status 75 and say nothing (it tries for a"
        " moment, as `retries` in the file says: two that begin at once may disturb each other)",
    )
    parser.add_argument(
        "--grace",
        type=duration,
        metavar="TIME",
        help="from SIGTERM to the end of a lock that cannot be kept, with SIGKILL half way; at most"
        " half of the ttl (a sixth of it)",
    )
    parser.add_argument(
        "--fence",
        action="store_true",
        help="give the command REDLOCK_FENCE, a number that grows from holder to holder; needs"
        " quarantine = true in the file",
    )


def main(options: argparse.Namespace) -> int:
    """Fork the process that holds the lock, and be what the shell knows of the command."""
    if options.stray or not options.command:
        raise ValueError("expected -- and a command: redlock-fast run NAME [options] -- COMMAND")
    settings = client_settings(options)
    grace = options.ttl / 6 if options.grace is None else options.grace
    if not timedelta(0) < grace <= options.ttl / 2:
        raise ValueError("--grace must be above 0, and at most half of --ttl")
    adopt_orphans()
    others = descendants()  # of a shell that has become this process
    front = os.getpid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # ignored, it would take statuses away
    passed_on = {n for n in _PASSED_ON if signal.getsignal(n) is not signal.SIG_IGN}
    watched = passed_on | {signal.SIGCHLD}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*watched, *(RELAY + n for n in passed_on)})
    pid = os.fork()
    if not pid:
        grace_ns = round(grace.total_seconds() * 1e9)
        holder = Holder(front, options.name, options.command, grace_ns, mask)
        return _hold(options, settings, holder, passed_on)
    code = None
    while code is None:
        heard = signal.sigwaitinfo(watched)
        # A terminal tells the command, too; but when it hangs up, only the session's first process.
        hung_up = heard.si_signo == signal.SIGHUP and os.getsid(0) == front
        if heard.si_signo != signal.SIGCHLD and (heard.si_code != _SI_KERNEL or hung_up):
            tell([pid], RELAY + heard.si_signo)
        code = reap(pid)
    if code >= 0:
        return code
    for _ in range(100):  # the holder itself may have been killed
        left = descendants(others)
        if not left:
            break
        tell(left, signal.SIGKILL)
        time.sleep(0.01)
        reap(pid)
    return die_of(-code)


def _hold(
    options: argparse.Namespace,
    settings: dict[str, Any],
    holder: Holder,
    passed_on: set[signal.Signals],
) -> int:
    """Get the lock, and run the command. Returns the exit status."""
    try:
        holder.listen(passed_on)
        with Redlock(**settings) as client:
            client.connect()  # a distant server is to have the lock, too
            kept = _run(client, options, holder)
    except KeyboardInterrupt:  # the command has ended before there was a lock
        kept = True
    except NotAcquired as error:
        if options.wait is not None:
            say(error)
        return statuses.TAKEN
    except LockLost as error:
        say(error)
        return statuses.LOST
    if not kept:
        say(f"the command was ended, as lock {options.name!r} could not be kept")
        return statuses.LOST
    code = holder.code or 0
    return die_of(-code) if code < 0 else code


def _run(client: Redlock, options: argparse.Namespace, holder: Holder) -> bool:
    """Wait for the lock, and run the command with it. Was the lock kept?"""
    waits: list[Any] = [options.wait] if options.wait != math.inf else [_SILENCE, math.inf]
    while True:
        wait = waits.pop(0)
        try:
            with client.lock(options.name, options.ttl, wait=wait, fence=options.fence) as lock:
                try:
                    return holder.run(lock)
                except Exception:  # noqa: BLE001 - a fault of ours, which must not release the lock
                    say(traceback.format_exc())
                    os.kill(os.getpid(), signal.SIGKILL)
        except NotAcquired:
            if not waits:
                raise
        except NoQuorum as error:
            final = [report for report in error.reports if report.outcome in _FINAL]
            if not waits or 2 * len(final) > len(error.reports):
                raise
            say(f"waits for servers: {error}")
