"""The values that several APIs share: durations, names and ways to name a server."""

import enum
import functools
import importlib

from generate import Made

# Long waits in ms for each lock state. Only the last wait of each tuple gets the lock, because a
# rival client keeps it for 64 s if "held", and for 7 s if "expiring" (`trial.LONG_RIVAL_S`).
LONG_WAITS = {"held": (1500, 5500, 11_000, 70_000), "expiring": (30_000,)}
LONG_TTLS = (6000, 90_000)

NAME = Made("str", lambda t: t.name)
TEXTS = (
    NAME,
    Made("non-ASCII", lambda t: f"zoë {{7}} %s {t.name}"),
    Made("StrEnum", lambda t: enum.StrEnum("Names", {"JOB": t.name}).JOB),
)
NAMES = (*TEXTS, Made("bytes", lambda t: b"\xff" + t.name.encode()))
LOCK = Made("lock", lambda t: t.lock)


def in_seconds(durations):
    """Convert ms to seconds: an int if the result is whole, and otherwise a float."""
    return tuple(ms / 1000 if ms % 1000 else ms // 1000 for ms in durations)


def encoded(name):
    return name if isinstance(name, bytes) else str(name).encode()


@functools.cache
def subclass(base):
    class Client(base):
        def execute_command(self, *words, **options):
            return super().execute_command(*words, **options)

    return Client


def clients(t, package="redis", **options):
    """Create a redis-py or valkey-py client for each server. They close when the trial ends."""
    base = importlib.import_module(package + ".asyncio" * t.api.awaited).Redis
    kind = subclass(base) if t.api.subclassed else base
    made = [kind(host="127.0.0.1", port=port, **options) for port in t.servers.ports]
    for client in made:
        if t.api.awaited:
            t.stack.push_async_callback(client.aclose)
        else:
            t.stack.callback(client.close)
    return made


CLIENTS = (
    Made("clients", clients),
    Made("decoding", lambda t: clients(t, decode_responses=True)),
    Made("RESP2", lambda t: clients(t, protocol=2)),
    Made("socket_timeout=None", lambda t: clients(t, socket_timeout=None)),
    Made("socket_timeout=90.5", lambda t: clients(t, socket_timeout=90.5)),
)
VALKEY = Made("valkey-py", lambda t: clients(t, "valkey"))
URLS = Made("URLs", lambda t: t.servers.urls)
DICTS = Made("dicts", lambda t: [{"host": "127.0.0.1", "port": n} for n in t.servers.ports])


def single(servers):
    """Turn a `Made` that gives a list of servers into one that gives a single server."""

    def make(t):
        if t.servers is t.stage.three:
            t.servers = t.stage.one
        return servers.make(t)[0]

    return Made(f"one: {servers.label}", make)
