"""The values that several APIs share: durations, names and ways to name a server."""

import enum
import functools
import importlib

from generate import Made

# In ms, between the thresholds of the source: 5 ms (the shortest pause), 50 ms (a slow server, a
# turn), 100 ms (a tick), 500 and 600 ms (a short wait, the refresh of a queue entry), 1 s (a poll),
# 2 s (a silent server), 5 s (a drop-in's patience), 10 s (the default ttl), 60 s (a long wait), an
# hour (the longest timer), and 10**9 and 2**32 (C integers).
WAITS = (0, 1, 30, 70, 300, 700, 1500, 4500, 5500, 30_000, 90_000, 4_000_000, 5_000_000_000)
TTLS = (30_000, 1000, 4500, 5500, 90_000, 4_000_000, 5_000_000_000)
SHORT_TTL = 450
# By the state of the lock. Each but the last of a state runs out while the rival holds it.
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
    """Whole seconds as int, and the others as float."""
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
    """A client of redis-py or valkey-py for each server, until the trial ends."""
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
    """The value for one server, from that for a list of them."""

    def make(t):
        if t.servers is t.stage.three:
            t.servers = t.stage.one
        return servers.make(t)[0]

    return Made(f"one: {servers.label}", make)
