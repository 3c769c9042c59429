"""One server on loopback: how it is started, queried, disturbed and restarted."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import string
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol, TypedDict
from urllib.parse import quote

import hiredis

from redlock_fast._platform.parking import gevent_support
from redlock_fast.testing._processes import STOP_LIMIT_S, Keeper

# These timeouts only detect hangs: five servers are ready after 50 ms on two idle cores.
_START_LIMIT_S = 20.0  # from exec to the first PONG, loading a data set included
_ASK_LIMIT_S = 5.0  # one command that this module itself sends to a healthy server
_COMMAND_LIMIT_S = 2.0  # one `LocalMaster.command`, connect and reply each

_READY_POLL_S = 0.0005  # between two looks at servers that are starting
_PROCESS_POLL_S = 0.0002  # between two looks at a process that is being stopped
_PORT_TRIES = 5  # starts with another port each, when the port was taken meanwhile

_SOCKET_PATH_LIMIT = 107  # sun_path holds 108 bytes, with the final NUL

_LOG_TAIL_LINES = 20  # of a server's log, in the message of an error


class ServerOptions(TypedDict, total=False):
    """The keyword arguments of `LocalMasters`."""

    ports: Sequence[int]
    unix: bool
    args: Sequence[str]
    password: str | None
    server: str | os.PathLike[str] | None


class _Owner(Protocol):
    _options: ServerOptions


class LocalMaster:
    """One server of a `LocalMasters`, which it keeps alive.

    Its address and password stay the same through `kill` and `restart`.

        with LocalMasters(1) as masters:
            master = masters[0]
            master.command("SET", "key", "value", "PX", 10_000)
            master.keys()  # [b"key"]
    """

    def __init__(self, owner: _Owner, keeper: Keeper, index: int, program: str) -> None:
        """Made by `LocalMasters.start` only."""
        self._owner = owner
        self._password = owner._options["password"]
        self._keeper = keeper
        self._index = index
        self._program = program
        self._home = keeper.directory / str(index)
        self._data = self._home / "data"  # the server's `dir`: what it saves
        self._log = self._home / "log"
        self._log_start = 0  # where in it the running server's part begins
        self._pid_file = self._home / "pid"
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False
        self._port = 0
        self._path: str | None = None
        self._data.mkdir(parents=True)
        if owner._options["unix"]:
            self._path = str(self._home / "s")
            if len(os.fsencode(self._path)) > _SOCKET_PATH_LIMIT:
                raise RuntimeError(
                    f"{self._to('start')}: the socket's path {self._path!r} is longer "
                    f"than {_SOCKET_PATH_LIMIT} bytes; set TMPDIR to a shorter one"
                )
        else:
            if ports := owner._options["ports"]:
                self._port = ports[index]
            try:
                self._port = keeper.hold_port(self._port)
            except (OSError, OverflowError) as error:
                raise RuntimeError(f"{self._to('start')}: {error}") from error

    def __repr__(self) -> str:
        state = "paused" if self.paused else "running" if self.running else "dead"
        return f"<LocalMaster {self._index} {self.address} {state}>"

    def _to(self, verb: str) -> str:
        """Begin an error's message."""
        return f"{verb} local master {self._index} ({self.address})"

    # -- what it is --------------------------------------------------------------------

    @property
    def url(self) -> str:
        """`redis://127.0.0.1:PORT/0` or `unix:///path?db=0`, with the password if any."""
        login = "" if self._password is None else f":{quote(self._password, safe='')}@"
        if self._path is not None:
            return f"unix://{login}{quote(self._path)}?db=0"
        return f"redis://{login}127.0.0.1:{self._port}/0"

    @property
    def address(self) -> str:
        """`127.0.0.1:PORT`, or the path of the unix socket."""
        return self._path if self._path is not None else f"127.0.0.1:{self._port}"

    @property
    def port(self) -> int:
        """The TCP port on 127.0.0.1; 0 with unix sockets."""
        return self._port

    @property
    def pid(self) -> int:
        """The id of the server's process; when it is dead, the one it had."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the server's process exists, paused or not. No I/O."""
        process, keeper = self._process, self._keeper
        if process is None or keeper.closed:
            return False
        if os.getpid() != keeper.owner_pid:  # not our child, so not ours to wait for
            try:
                os.kill(process.pid, 0)
            except OSError as error:
                return error.errno == errno.EPERM
            return True
        with keeper.lock:
            if process.poll() is None:
                return True
            keeper.forget(process)
            return False

    @property
    def paused(self) -> bool:
        """Whether the server is running, and stopped by `pause`."""
        return self._paused and self.running

    # -- talking to it -----------------------------------------------------------------

    def command(self, *args: str | bytes | float) -> Any:
        """Send one command on a fresh connection of its own; no retries.

        Args:
            args: the command and its arguments: text (UTF-8), bytes or numbers.

        Returns:
            The reply as it came (RESP2): bytes, int, None, or a list of these. A status
            is bytes too: `b"OK"`.

        Raises:
            redis.ResponseError: the server answered with an error.
            redis.ConnectionError: there is no server.
            redis.TimeoutError: no answer within 2 s; so from a paused server.
        """
        import redis
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        # The connection and not `redis.Redis`, which makes other things of the replies.
        # Any: its classes are typed in part only (redis-py 8.1).
        kind: Any
        where: dict[str, Any]
        if self._path is not None:
            kind, where = redis.UnixDomainSocketConnection, {"path": self._path}
        else:
            kind, where = redis.Connection, {"host": "127.0.0.1", "port": self._port}
            where["socket_connect_timeout"] = _COMMAND_LIMIT_S
        connection = kind(
            **where,
            password=self._password,
            socket_timeout=_COMMAND_LIMIT_S,
            protocol=2,
            retry=Retry(NoBackoff(), 0),
        )
        try:
            connection.send_command(*args)
            return connection.read_response()
        finally:
            connection.disconnect()

    def keys(self) -> list[bytes]:
        """All keys of database 0, sorted. Raises as `command` does."""
        return sorted(self.command("KEYS", "*"))

    def _ask(self, *commands: tuple[str | bytes, ...], limit_s: float) -> list[Any]:
        """Pipeline commands on a fresh connection, without importing the `redis` package.

        Returns:
            One reply for each command, an error as a `hiredis.ReplyError`. Fewer if the server
            closed the connection.

        Raises:
            OSError: not connected, broken, or (TimeoutError) silent for `limit_s`.
            hiredis.ProtocolError: this is not a Redis server.
        """
        login = [] if self._password is None else [("AUTH", self._password)]
        sent: list[Any] = [*login, *commands]
        reader = hiredis.Reader()
        replies: list[Any] = []
        with socket.socket(socket.AF_UNIX if self._path else socket.AF_INET) as connection:
            connection.settimeout(limit_s)
            connection.connect(self._path or ("127.0.0.1", self._port))
            connection.sendall(b"".join(map(hiredis.pack_command, sent)))
            while len(replies) < len(sent) and (data := connection.recv(65536)):
                reader.feed(data)
                while (reply := reader.gets()) is not False:
                    replies.append(reply)
        return replies[len(login) :]

    def _is_ready(self, limit_s: float) -> bool:
        """Whether the server answers PING, and is ours."""
        try:
            pong, info = self._ask(("PING",), ("INFO", "server"), limit_s=limit_s)
        except (OSError, ValueError, hiredis.ProtocolError):
            return False
        # NOAUTH and NOPERM count too: `args` may have left the default user without rights.
        if pong != b"PONG" and not str(pong).startswith("NO"):
            return False
        # Another server may have taken the port, and ours be about to find out.
        return not isinstance(info, bytes) or b"process_id:%d" % self.pid in info.split()

    # -- what happens to it ------------------------------------------------------------

    def kill(self) -> None:
        """SIGKILL the server and wait for its end; its data is gone. No-op if dead.

        Connections are closed by the kernel, new ones are refused. Works when paused.

        Raises:
            RuntimeError: `LocalMasters` is stopped, or belongs to our parent process.
        """
        with self._keeper.verb(self._to("kill")):
            if self._process is not None and self.running:
                self._keeper.end(self._process)
            self._paused = False

    def pause(self) -> None:
        """SIGSTOP the server and wait until it has stopped. No-op if paused.

        Connections stay open and new ones are accepted, but there are no replies.

        Raises:
            RuntimeError: the server is not running; or as `kill`.
        """
        with self._keeper.verb(self._to("pause")):
            if self.paused:
                return
            process = self._running_process("pause")
            waitpid, sleep = os.waitpid, time.sleep
            if green := gevent_support():  # its waitpid reports no stop, and its hub consumes it
                waitpid = green.monkey.get_original("os", "waitpid")
                sleep = green.monkey.get_original("time", "sleep")
            process.send_signal(signal.SIGSTOP)
            deadline = time.monotonic() + STOP_LIMIT_S
            while True:
                # Reports a stop when the last of the process's threads has stopped.
                try:
                    pid, status = waitpid(process.pid, os.WNOHANG | os.WUNTRACED)
                except ChildProcessError:  # it ended, and the program waits for any child
                    self._running_process("pause")
                    raise
                if pid != 0:
                    break
                if time.monotonic() >= deadline:
                    process.send_signal(signal.SIGCONT)
                    raise RuntimeError(
                        f"{self._to('pause')}: not stopped {STOP_LIMIT_S:.0f} s after SIGSTOP"
                    )
                sleep(_PROCESS_POLL_S)
            if not os.WIFSTOPPED(status):  # it ended, and we took the news from Popen
                process.returncode = os.waitstatus_to_exitcode(status)
                self._keeper.forget(process)
                raise RuntimeError(f"{self._to('pause')}: {self._end()}")
            self._paused = True

    def resume(self) -> None:
        """SIGCONT the server; it then answers all it was sent. No-op if not paused.

        Raises:
            RuntimeError: as `kill`.
        """
        with self._keeper.verb(self._to("resume")):
            if self._process is not None and self.paused:
                self._process.send_signal(signal.SIGCONT)
            self._paused = False

    def restart(self, keep_data: bool = False) -> None:
        """Restart the server at the same address; by default, without its keys.

        Args:
            keep_data: save the keys first, and load them again. A dead server has only what `args`
                made it save.

        Raises:
            RuntimeError: there is no data to keep; the server did not save, end, or
                start in time; or as `kill`.
        """
        with self._keeper.verb(self._to("restart")):
            if keep_data:
                self._save_and_end()
            else:
                self.kill()
                shutil.rmtree(self._data)
                self._data.mkdir()
            self._paused = False
            self._spawn()
            wait_ready([self], may_move=False)

    def flush(self) -> None:
        """Remove all keys of all databases (FLUSHALL).

        Raises:
            RuntimeError: the server is not running, is paused, or refused; or as `kill`.
        """
        with self._keeper.verb(self._to("flush")):
            self._running_process("flush")
            if self._paused:
                raise RuntimeError(f"{self._to('flush')}: it is paused")
            try:
                replies = self._ask(("FLUSHALL",), limit_s=_ASK_LIMIT_S)
            except OSError as error:
                raise RuntimeError(f"{self._to('flush')}: {error}") from error
            if replies != [b"OK"]:
                raise RuntimeError(f"{self._to('flush')}: {_said(replies)}")

    # -- how it does it ----------------------------------------------------------------

    def _running_process(self, verb: str) -> subprocess.Popen[bytes]:
        if self._process is None or not self.running:
            raise RuntimeError(f"{self._to(verb)}: it is not running")
        return self._process

    def _save_and_end(self) -> None:
        """End the server with its keys in its directory. If that fails it still runs."""
        what = self._to("restart") + " with its data"
        if self._process is None or not self.running:
            if not any(self._data.iterdir()):
                raise RuntimeError(f"{what}: it is not running and saved nothing before it ended")
            return
        self.resume()
        # SAVE followed by SIGKILL would lose the writes in between. SHUTDOWN SAVE saves even with
        # `save ""`, and on success closes the connection without a reply.
        try:
            replies = self._ask(("SHUTDOWN", "SAVE"), limit_s=STOP_LIMIT_S)
        except ConnectionError:
            replies = []  # ended with unread bytes: a reset instead of an end of file
        except OSError as error:
            raise RuntimeError(f"{what}: {error}") from error
        if replies:
            raise RuntimeError(f"{what}: {_said(replies)}")
        try:
            self._process.wait(STOP_LIMIT_S)
        except subprocess.TimeoutExpired as error:
            raise RuntimeError(f"{what}: SHUTDOWN did not end it: {error}") from error
        self._keeper.forget(self._process)

    def _write_config(self) -> Path:
        """Write the server's configuration; in a file, so `ps` shows no password."""
        lines = [
            ("daemonize", "no"),
            ("bind", "127.0.0.1"),
            ("protected-mode", "yes"),  # loopback is let in without a password
            ("port", str(self._port)),
            ("save", ""),
            ("appendonly", "no"),
            ("dir", str(self._data)),
            ("pidfile", str(self._pid_file)),
        ]
        if self._path is not None:
            lines += [("unixsocket", self._path), ("unixsocketperm", "700")]
        if self._password is not None:
            lines += [("requirepass", self._password)]
        path = self._home / "conf"
        path.write_text("".join(f"{name} {_quoted(value)}\n" for name, value in lines))
        return path

    def _spawn(self) -> None:
        """Start the process, without waiting for it to be ready."""
        config = self._write_config()
        self._log_start = self._log.stat().st_size if self._log.exists() else 0
        argv = [self._program, str(config), *self._owner._options["args"]]
        try:
            self._process = self._keeper.spawn(argv, self._home, self._log, self._pid_file)
        except OSError as error:
            raise RuntimeError(
                f"{self._to('start')}: cannot run {self._program!r}: {error}"
            ) from error

    def _respawn_if_port_taken(self, *, may_move: bool) -> bool:
        """Start the process again after it ended because of its port.

        Returns:
            False if that was not the reason; then nothing was done.
        """
        if self._path is not None or "address already in use" not in self._logged():
            return False
        # Let go of the port too: on a system where holding it is what is in the way,
        # the next try goes without.
        self._keeper.let_port(self._port)
        if may_move:
            self._port = self._keeper.hold_port()
            self._keeper.let_port(self._port)
        else:
            time.sleep(0.05)  # it may be free soon: an outgoing connection
        self._spawn()
        return True

    def _logged(self) -> str:
        """What the server that was started last has logged, in lower case."""
        with self._log.open("rb") as log:
            log.seek(self._log_start)
            return log.read().decode(errors="replace").lower()

    def _end(self) -> str:
        """Say how the server ended, with the end of its log."""
        assert self._process is not None
        lines = self._log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
        code = self._process.poll()
        how = "it still runs" if code is None else f"it ended with code {code}"
        return f"{how}; the end of its log:\n  " + "\n  ".join(lines or ["(empty)"])


def wait_ready(masters: Sequence[LocalMaster], *, may_move: bool) -> None:
    """Wait until all these masters answer PING.

    Args:
        may_move: a master whose port was taken may take another one.

    Raises:
        RuntimeError: one ended, or was not ready after 20 s, with the end of its log.
    """
    deadline = time.monotonic() + _START_LIMIT_S
    respawns = dict.fromkeys(masters, 0)
    waiting = list(masters)
    while waiting:
        for master in tuple(waiting):
            # In this order: a look at the clock, at the server, at the process. So who
            # was ready in time is taken, and who ended is not waited for.
            left_s = deadline - time.monotonic()
            if master.running and master._is_ready(min(1.0, max(left_s, 0.01))):
                waiting.remove(master)
            elif not master.running:
                respawns[master] += 1
                tries_left = respawns[master] < _PORT_TRIES if may_move else left_s > 0
                if not (tries_left and master._respawn_if_port_taken(may_move=may_move)):
                    raise RuntimeError(f"{master._to('start')}: {master._end()}")
            elif left_s <= 0:
                raise RuntimeError(
                    f"{master._to('start')}: not ready after {_START_LIMIT_S:.0f} s; "
                    f"{master._end()}"
                )
        if waiting:
            time.sleep(_READY_POLL_S)


def _quoted(value: str) -> str:
    """Quote a value for the configuration file; anything may be in it."""
    plain = string.ascii_letters + string.digits + "/._-"
    body = "".join(
        chr(byte) if chr(byte) in plain else f"\\x{byte:02x}"
        for byte in value.encode("utf-8", "surrogateescape")
    )
    return f'"{body}"'


def _said(replies: list[Any]) -> str:
    """Say what a server answered instead of what was expected."""
    if not replies:
        return "the server closed the connection"
    return f"the server said {str(replies[0])!r}"
