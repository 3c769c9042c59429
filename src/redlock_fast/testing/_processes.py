"""The processes, ports and directory of one `testing.LocalMasters`: all that must go when it goes.

`Keeper.close` puts everything away, in any state. If this process is killed, a small reaper process
does it.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

STOP_LIMIT_S = 20.0  # from a signal (or SHUTDOWN) to the process's end or stop

# The reaper of one `LocalMasters`. Arguments: the directory to remove. On stdin: lines,
# each the complete list of the living servers' ids; the last one counts. "done" says
# that the parent has cleaned up itself. End of file without it: the parent is gone.
#
# A server that had just been started is not in the list if the parent died in that very
# moment; it writes its `pid` file some milliseconds later, hence the second look after a
# second. A server that was ended by the parent has no `pid` file any more.
_REAPER = """
PATH=$PATH:/usr/bin:/bin
pids=
while read -r line; do
    if [ "$line" = done ]; then exit 0; fi
    pids=$line
done
for look in 1 2; do
    for file in "$1"/*/pid; do
        if [ -s "$file" ]; then read -r pid < "$file"; pids="$pids $pid"; fi
    done
    for pid in $pids; do kill -9 "$pid"; done
    pids=
    if [ $look = 1 ]; then sleep 1; fi
done
rm -rf -- "$1"
"""

# Write ends of the reapers' pipes that are open in this process.
_pipes: set[int] = set()


def _close_pipes_in_child() -> None:
    """Let a forked child not hold the reapers' pipes open.

    They are close-on-exec, so programs that are started never have them. A child forked
    by C code behind Python's back does hold them, until it ends or calls exec: that
    delays what a reaper does after the parent was killed, and nothing else, for an
    orderly `stop` says "done" and does not wait for the end of file.
    """
    for fd in tuple(_pipes):
        with suppress(OSError):
            os.close(fd)
    _pipes.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_pipes_in_child)


class Keeper:
    """All that one started `LocalMasters` has outside of Python's memory.

    Made when the masters start, closed once; `close` puts everything away, in any state.
    It knows no `LocalMasters` and no `LocalMaster`, so that their finalizer can be its
    `close`.
    """

    def __init__(self) -> None:
        self.owner_pid = os.getpid()  # the process that may end the servers
        self.lock = threading.RLock()  # one verb at a time, of all the masters
        self.closed = False
        self._live: dict[int, subprocess.Popen[bytes]] = {}  # by pid; not waited for
        self._pid_files: dict[int, Path] = {}  # by pid; what the servers write there
        self._held: dict[int, socket.socket] = {}  # by port
        self._spawning = False  # a server may exist that is not in `_live`
        # /tmp and not $TMPDIR, which may be too long for the path of a socket.
        short = "/tmp" if os.access("/tmp", os.W_OK | os.X_OK) else None
        self.directory = Path(tempfile.mkdtemp(prefix="redlock-", dir=short))
        try:
            self._reaper, self._pipe = self._start_reaper()
        except BaseException:
            shutil.rmtree(self.directory, ignore_errors=True)
            raise

    def _start_reaper(self) -> tuple[subprocess.Popen[bytes], int]:
        read_end, write_end = os.pipe()  # close-on-exec, both
        _pipes.add(write_end)
        try:
            reaper = subprocess.Popen(
                ["/bin/sh", "-c", _REAPER, "redlock-reaper", str(self.directory)],
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,  # a Ctrl-C or hang-up of the terminal is not its
            )
        except BaseException:
            _pipes.discard(write_end)
            os.close(write_end)
            raise
        finally:
            os.close(read_end)
        return reaper, write_end

    def _tell_reaper(self, line: str) -> None:
        # Shorter than PIPE_BUF (4096 on Linux: 500 servers), so written whole or not at
        # all. If the reaper was killed, only the promise about being killed
        # ourselves is lost.
        with suppress(OSError):
            os.write(self._pipe, f"{line}\n".encode())

    def _tell_pids(self) -> None:
        self._tell_reaper(" ".join(map(str, self._live)))

    @contextmanager
    def verb(self, what: str) -> Iterator[None]:
        """Hold the lock for `what`, if these servers are there and this process's.

        Raises:
            RuntimeError: they are stopped already, or belong to the parent of this fork.
        """
        # Before the lock: a thread of the parent may have held it when we were forked.
        if os.getpid() != self.owner_pid:
            raise RuntimeError(f"{what}: the servers belong to process {self.owner_pid}")
        with self.lock:
            if self.closed:
                raise RuntimeError(f"{what}: the masters are stopped")
            yield

    # -- ports -------------------------------------------------------------------------

    def hold_port(self, port: int = 0) -> int:
        """Keep others from getting this port of 127.0.0.1; 0 chooses a free one.

        A free one is of the range that outgoing connections get theirs from. While a
        server is dead, a client that reconnects all the time would sooner or later be
        given the dead server's port as its own and, on loopback, *connect to itself*; or
        some other connection would have the port when the server is to be restarted. A
        socket that is bound and does not listen prevents both: connecting is refused as
        it should be, and the kernel gives the port only to an SO_REUSEADDR
        listener that names it, which our server is.

        Raises:
            OSError: the port cannot be had; another server listens there, say.
        """
        held = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            held.bind(("127.0.0.1", port))
            port = held.getsockname()[1]
        except BaseException:
            held.close()
            raise
        self._held[port] = held
        if sys.platform != "linux":  # elsewhere it would shut out our own server too
            self.let_port(port)
        return port

    def let_port(self, port: int) -> None:
        """Stop keeping `port`, if it is kept."""
        held = self._held.pop(port, None)
        if held is not None:
            held.close()

    # -- processes ---------------------------------------------------------------------

    def spawn(
        self, argv: Sequence[str], home: Path, log: Path, pid_file: Path
    ) -> subprocess.Popen[bytes]:
        """Start one server.

        Args:
            argv: its command line.
            home: its working directory.
            log: the file that its output is appended to.
            pid_file: the file, in `home`, that it was told to write its id to.

        Raises:
            OSError: it cannot be executed.
        """
        with log.open("ab") as out:
            self._spawning = True
            try:
                process = subprocess.Popen(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=subprocess.STDOUT,
                    cwd=home,
                    # A Ctrl-C is for the program that uses the masters, not for them.
                    start_new_session=True,
                )
            except OSError:
                self._spawning = False  # not even begun
                raise
        self._live[process.pid] = process
        self._pid_files[process.pid] = pid_file
        self._spawning = False
        self._tell_pids()
        return process

    def end(self, *processes: subprocess.Popen[bytes]) -> None:
        """SIGKILL these servers, all at once, and wait for their ends.

        Raises:
            RuntimeError: one is not dead after 20 s.
        """
        for process in processes:
            process.kill()
            # A stopped process dies of SIGKILL on every POSIX system; this is for those
            # that only nearly are one.
            process.send_signal(signal.SIGCONT)
        # The reaper forgets them before their ids can be other processes'.
        for process in processes:
            self._live.pop(process.pid, None)
        self._tell_pids()
        for process in processes:
            try:
                process.wait(STOP_LIMIT_S)
            except subprocess.TimeoutExpired as error:
                self._live[process.pid] = process
                self._tell_pids()
                raise RuntimeError(
                    f"kill process {process.pid}: not dead {STOP_LIMIT_S:.0f} s after SIGKILL"
                ) from error
            self.forget(process)

    def forget(self, process: subprocess.Popen[bytes]) -> None:
        """Note that this server has ended and was waited for: its id is free."""
        if self._live.pop(process.pid, None) is not None:
            self._tell_pids()
        pid_file = self._pid_files.pop(process.pid, None)
        if pid_file is not None:
            pid_file.unlink(missing_ok=True)

    def close(self) -> None:
        """End the servers, the reaper, the directory, the held ports. Idempotent.

        Does nothing in a forked child: there, everything is the parent's.
        """
        if os.getpid() != self.owner_pid:
            return
        with self.lock:
            if self.closed:
                return
            self.end(*self._live.values())
            for port in tuple(self._held):
                self.let_port(port)
            if not self._spawning:
                shutil.rmtree(self.directory, ignore_errors=True)
                self._tell_reaper("done")
            # else an interrupt came between fork and Popen's return, and there may be a
            # server whose id is unknown: the reaper finds it by its `pid` file.
            pipe, self._pipe = self._pipe, -1
            if pipe >= 0:
                # In this order: a fork in between closes nothing that is not ours.
                _pipes.discard(pipe)
                os.close(pipe)
            try:
                self._reaper.wait(STOP_LIMIT_S)
            except subprocess.TimeoutExpired:
                self._reaper.kill()
                self._reaper.wait(STOP_LIMIT_S)
            self.closed = True
