"""Query masters through redis-py, for the diagnostics that the lock client does not offer."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from secrets import token_hex
from typing import Any, Final, NamedTuple, TypeVar

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock_fast._cli.text import name_bytes
from redlock_fast._config.masters import Endpoint, MasterOptions, MasterSpec, listed, parse_masters
from redlock_fast._config.urls import group_of_url, keywords_of_url
from redlock_fast._io.discovery.cluster import find_slots
from redlock_fast._io.discovery.sentinel import find_primary
from redlock_fast._io.endpoints import LookupFailed, server_at, tls_names
from redlock_fast._io.survey import Survey
from redlock_fast._platform.parameters import signature
from redlock_fast._protocol.slots import slot_of
from redlock_fast._protocol.tls_stream import describe_failure
from redlock_fast._protocol.wire import error_kind, error_text

T = TypeVar("T")

# The timeout for one reply. Slow masters are detected separately, by their round-trip time.
LIMIT_S: Final = 2.0
# TLS options that are passed to redis-py, if they are set and its installed version has them.
_TLS_OPTIONS = (
    *("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password"),
    *("ssl_ciphers", "ssl_min_version", "ssl_include_verify_flags", "ssl_exclude_verify_flags"),
)
# Without a name and a version, redis-py sends no CLIENT SETINFO, at which twemproxy would close.
_NO_SETINFO: Final[dict[str, Any]] = (
    {"driver_info": redis.DriverInfo(name="", lib_version="")}
    if hasattr(redis, "DriverInfo")
    else {"lib_name": None, "lib_version": None}
)


class Answer(NamedTuple):
    """The result of querying one master. On failure, `value` is None and `error` is the cause."""

    address: str
    value: Any
    error: str


class Server(NamedTuple):
    """A data server of a master. `slots` are those that it owns; None outside a Cluster."""

    options: MasterOptions
    slots: set[int] | None = None

    def owns(self, name: str) -> bool:
        """Whether this server stores the lock called `name`."""
        return self.slots is None or slot_of(name_bytes(name)) in self.slots

    def unused_name(self, prefix: str) -> str:
        """Return a random name in this server's slots, unless the prefix's hash tag prevents it."""
        start = prefix + token_hex(8)
        return next(filter(self.owns, (f"{start}{i or ''}" for i in range(200_000))), start)


def primaries(master: MasterOptions, *, majority: bool = False) -> list[Server]:
    """The servers that hold a master's locks now. Raises LookupFailed; see `find_primary`."""
    if master.service is not None:
        primary = find_primary(master, Survey(LIMIT_S), majority=majority)
        return [Server(announced(master, primary.endpoint))]
    if not master.sharded:
        return [Server(master)]
    owned: dict[tuple[str, int], set[int]] = {}
    table = find_slots(master, Survey(LIMIT_S))
    for first, last, endpoint in table.ranges:
        owned.setdefault(endpoint, set()).update(range(first, last + 1))
    with ThreadPoolExecutor() as pool:
        servers = pool.map(partial(announced, master), owned, map(table.hostnames.get, owned))
        return list(map(Server, servers, owned.values()))


def announced(
    group: MasterOptions, endpoint: Endpoint, hostname: str | None = None
) -> MasterOptions:
    """Return the settings for a discovered server, with a TLS name that fits its certificate."""
    server = server_at(group, endpoint)
    names = tls_names(group, server, hostname)
    if len(names) > 1:
        for name in names:
            named = server_at(group, endpoint, name)
            try:
                peer_certificate(named)
            except ValueError:  # `ssl.SSLCertVerificationError`; a Python may lack that module
                continue
            except OSError:
                break
            return named
    return server


def each(masters: Any, question: Callable[[MasterSpec, MasterOptions], T]) -> list[T]:
    """Call `question` for all masters concurrently, and return the results in their order."""
    specs = listed(masters)
    options = parse_masters(specs)
    with ThreadPoolExecutor(len(specs)) as pool:
        return list(pool.map(question, specs, options))


def ask(
    settings: Mapping[str, Any], question: Callable[[redis.Redis], Any], name: str = ""
) -> list[Answer]:
    """Query all masters concurrently, and return their answers in the configured order.

    Args:
        settings: the keyword arguments of `Redlock`.
        question: called with a client of redis-py for each master.
        name: in a Cluster, the primary of this lock is asked.
    """

    def one(spec: MasterSpec, options: MasterOptions) -> Answer:
        try:
            for server in primaries(options):
                if server.owns(name):
                    return Answer(options.address, _ask_owner(spec, server.options, question), "")
            return Answer(options.address, None, "no node serves the slot of this name")
        except LookupFailed as failure:
            return Answer(options.address, None, failure.cause)
        except redis.RedisError as error:
            return Answer(options.address, None, cause_of(error, options))

    return each(settings["masters"], one)


def cause_of(error: Exception, server: MasterOptions) -> str:
    """Describe an error of redis-py, without the server's own text, which may repeat a secret."""
    text, origin = str(error), error.__context__
    # redis-py strips the error code from errors that have their own exception class.
    if isinstance(error, redis.AuthenticationError):
        return error_text("NOAUTH" if "Authentication required" in text else "WRONGPASS", text)
    if isinstance(error, redis.exceptions.NoPermissionError):
        return error_text("NOPERM", text)
    if type(error) is redis.ResponseError or error_kind(text) != "ERR":
        return error_text(error_kind(text), text)
    if isinstance(error, redis.TimeoutError):
        hint = "; if the port has no TLS, use redis://" if server.tls else ""
        return f"no reply within {LIMIT_S:g} s{hint}"
    if isinstance(origin, OSError) and type(origin).__module__ == "ssl":
        # Cut off the host name, which may be text from a server (rule 13).
        return describe_failure(origin)[1].partition(", certificate is not")[0]
    if _was_closed(error):
        return "closed by the server" + ("" if server.tls else "; for a TLS port, use rediss://")
    return getattr(origin, "strerror", None) or type(error).__name__


def _was_closed(error: Exception) -> bool:
    return isinstance(error.__context__, ConnectionResetError) or "closed by server" in str(error)


class Client(redis.Redis):
    """A client that also works behind twemproxy, which closes the connection at unknown commands.

    A command counts as unknown if the peer closes at it twice, and replies to a PING in between.
    """

    def execute_command(self, *words: Any, **options: Any) -> Any:
        """Return a command's reply. An unknown command raises `redis.ResponseError`."""
        execute: Any = super().execute_command
        for is_retry in (False, True):
            if is_retry:
                with suppress(redis.ResponseError):
                    execute("PING")
            try:
                return execute(*words, **options)
            except redis.ConnectionError as error:
                if not _was_closed(error):
                    raise
        raise redis.ResponseError("unknown command")

    def execute_all(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """Pipeline commands that are safe to repeat, and return their replies and error replies."""
        pipeline: Any = self.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        try:
            return list(pipeline.execute(raise_on_error=False))
        except redis.ConnectionError as error:
            if not _was_closed(error):
                raise
        replies = []
        for command in commands:  # one at a time, to find those that close the connection
            try:
                replies.append(self.execute_command(*command))
            except redis.ResponseError as error:
                replies.append(error)
        return replies


@contextmanager
def disconnecting(client: Client) -> Iterator[Client]:
    """Close a client's sockets at the end, which `close` does not do in redis-py 5.0.0."""
    try:
        yield client
    finally:
        client.close()
        client.connection_pool.disconnect()


def _ask_owner(spec: MasterSpec, owner: MasterOptions, question: Callable[[redis.Redis], T]) -> T:
    try:
        with disconnecting(Client(**keywords_of(spec, owner))) as client:
            return question(client)
    except redis.ResponseError as error:
        # Newer versions of redis-py strip the ASK or MOVED prefix.
        redirect = re.fullmatch(r"(?:ASK |MOVED )?\d+ (\S*):(\d+)", str(error))
        if redirect is None or not (isinstance(spec, str) and group_of_url(spec)):
            raise
    (group,) = parse_masters(spec)
    target = announced(group, (redirect[1] or inet(owner)[0], int(redirect[2])))
    with disconnecting(_Importing(**keywords_of(spec, target))) as client:
        return question(client)


class _Importing(Client):
    """A client of the node to which a slot is migrating. Its pool has one connection."""

    def execute_command(self, *words: Any, **options: Any) -> Any:
        execute: Any = super().execute_command
        execute("ASKING")
        return execute(*words, **options)


def keywords_of(spec: MasterSpec, options: MasterOptions) -> dict[str, Any]:
    """Return the `redis.Redis` keywords for a master. `spec` is a URL or dict, never a client."""
    keywords: dict[str, Any] = {
        "db": options.db,
        "username": options.username,
        "password": options.password and options.password.reveal(),
        "socket_timeout": LIMIT_S,
        "socket_connect_timeout": LIMIT_S,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,  # HELLO may be forbidden
        "decode_responses": True,
        "encoding_errors": "backslashreplace",
        **_NO_SETINFO,
    }
    if options.places and options.places[0][0] == getattr(socket, "AF_UNIX", None):
        return keywords | {"unix_socket_path": os.fsdecode(options.places[0][1])}  # type: ignore[arg-type]
    keywords["host"], keywords["port"] = inet(options)
    if options.tls is not None:
        given: Any = spec
        if isinstance(spec, str):
            given = group.login if (group := group_of_url(spec)) else keywords_of_url(spec)
        context = options.tls.context
        parsed = {  # a URL gives these as strings, which redis-py cannot use
            "ssl_min_version": context.minimum_version,
            "ssl_include_verify_flags": [context.verify_flags],
            "ssl_exclude_verify_flags": [~context.verify_flags],
        }
        wanted = given.keys() & _TLS_OPTIONS
        supported = signature(redis.Redis).parameters.keys()
        keywords |= {name: parsed.get(name, given[name]) for name in wanted & supported}
        # redis-py can check the certificate only for the host that it connects to.
        other_name = options.tls.server_hostname != keywords["host"].partition("%")[0].rstrip(".")
        log_in = partial(_log_in_if_tls_passes, options)
        keywords["redis_connect_func"] = log_in if wanted - supported or other_name else _log_in
        keywords |= {
            "ssl": True,
            "ssl_cert_reqs": context.verify_mode,
            "ssl_check_hostname": context.check_hostname and not other_name,
        }
    return keywords


def _log_in_if_tls_passes(options: MasterOptions, connection: Any) -> None:
    """Send no password to a server that fails a TLS option which redis-py cannot enforce."""
    try:
        peer_certificate(options)
    except OSError as error:
        raise redis.ConnectionError("the TLS handshake failed") from error
    _log_in(connection)


def _log_in(connection: Any) -> None:
    """Log in over TLS, and make one round trip even if that needs no command.

    TLS 1.3 sends session tickets after its handshake. Until they are read, redis-py's pool takes
    them for a stray reply, and rejects the connection.
    """
    connection.on_connect()
    # With credentials, AUTH has made the round trip, and an ACL might log a denied PING.
    if not (connection.username or connection.password):
        connection.send_command("PING")
        with suppress(redis.ResponseError):
            connection.read_response()


def peer_certificate(options: MasterOptions) -> dict[str, Any]:
    """Do a TLS handshake with the client's settings, and return the certificate if verified.

    Raises:
        OSError: the connection or the handshake failed.
    """
    if (tls := options.tls) is None:
        return {}
    with (
        socket.create_connection(inet(options), LIMIT_S) as plain,
        tls.context.wrap_socket(plain, server_hostname=tls.server_hostname) as encrypted,
    ):
        return encrypted.getpeercert() or {}


def inet(options: MasterOptions) -> tuple[str, int]:
    """Host and port of a master that has no Unix socket."""
    host, _, port = options.address.rpartition(":")
    return host.strip("[]"), int(port)
