"""Asks masters what the client itself never asks, by redis-py."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from inspect import signature
from typing import Any, Final, NamedTuple, TypeVar

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock_fast._config.masters import MasterOptions, MasterSpec, listed, parse_masters
from redlock_fast._config.urls import keywords_of_url

T = TypeVar("T")

# For one answer. Whether a master is fast enough is judged by its round trip.
LIMIT_S: Final = 2.0
# Passed on if they are given, and if the installed redis-py knows them.
_TLS_OPTIONS = (
    *("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password"),
    *("ssl_ciphers", "ssl_min_version", "ssl_include_verify_flags", "ssl_exclude_verify_flags"),
)


class Answer(NamedTuple):
    """What one master says; `value` is None if it says nothing, and `error` tells why."""

    address: str
    value: Any
    error: str


def each(masters: Any, question: Callable[[MasterSpec, MasterOptions], T]) -> list[T]:
    """Call this with each master of a client's settings, at the same time. Results in order."""
    specs = listed(masters)
    options = parse_masters(specs)
    with ThreadPoolExecutor(len(specs)) as pool:
        return list(pool.map(question, specs, options))


def ask(settings: Mapping[str, Any], question: Callable[[redis.Redis], Any]) -> list[Answer]:
    """Ask all masters at the same time; in the order of the configuration.

    Args:
        settings: of a client.
        question: called with a client of redis-py for each master.
    """

    def one(spec: MasterSpec, options: MasterOptions) -> Answer:
        try:
            with redis.Redis(**keywords_of(spec, options)) as client:
                return Answer(options.address, question(client), "")
        except redis.RedisError as error:
            return Answer(options.address, None, type(error).__name__)  # its text may be a secret

    return each(settings["masters"], one)


def keywords_of(spec: MasterSpec, options: MasterOptions) -> dict[str, Any]:
    """What redis-py takes for the same master. (A command line names no client objects.)"""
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
    }
    if options.places and options.places[0][0] == getattr(socket, "AF_UNIX", None):
        return keywords | {"unix_socket_path": os.fsdecode(options.places[0][1])}  # type: ignore[arg-type]
    keywords["host"], keywords["port"] = inet(options)
    if options.tls is not None:
        given: Any = keywords_of_url(spec) if isinstance(spec, str) else spec
        context = options.tls.context
        parsed = {  # which are texts in a URL
            "ssl_min_version": context.minimum_version,
            "ssl_include_verify_flags": [context.verify_flags],
            "ssl_exclude_verify_flags": [~context.verify_flags],
        }
        wanted = given.keys() & _TLS_OPTIONS
        supported = signature(redis.Redis).parameters.keys()
        keywords |= {name: parsed.get(name, given[name]) for name in wanted & supported}
        if wanted - supported:
            keywords["redis_connect_func"] = partial(_log_in_if_tls_passes, options)
        keywords |= {
            "ssl": True,
            "ssl_cert_reqs": context.verify_mode,
            "ssl_check_hostname": context.check_hostname,
        }
    return keywords


def _log_in_if_tls_passes(options: MasterOptions, connection: Any) -> None:
    """Send no password to a server that fails a TLS option which redis-py cannot enforce."""
    try:
        peer_certificate(options)
    except OSError as error:
        raise redis.ConnectionError("the TLS handshake failed") from error
    connection.on_connect()


def peer_certificate(options: MasterOptions) -> dict[str, Any]:
    """Shake hands with the client's own TLS settings. Returns the certificate, if it was checked.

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
