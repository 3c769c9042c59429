"""What all tests have in common: fixtures, and the report's first lines.

`from conftest import eventually, keys_of`, or the whole of `support.helpers`.
"""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support.bridge import Bridge, Runner
from support.helpers import MakeClient, eventually, keys_of, with_scripts_loaded
from support.pool import make_local_masters, server_pool

import redlock_fast
from redlock_fast import Redlock
from redlock_fast.testing import LocalMasters, MakeLocalMasters

__all__ = ["eventually", "keys_of", "make_local_masters", "server_pool"]

pytest_plugins = [
    "redlock_fast.testing",
    "support.guards",
    "support.facades",
    "support.fakes",
    "support.certs",
    "support.tls_front",
    "support.tls_paths",
]

SOURCES = Path(__file__).resolve().parents[1] / "src" / "redlock_fast"


def pytest_runtest_setup(item: pytest.Item) -> None:
    if sys.platform != "linux" and (mark := item.get_closest_marker("linux")):
        pytest.skip(f"needs Linux: {mark.args[0]}")


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items):
    seen = set()
    for item in items:
        if item.get_closest_marker("sampled"):
            if item.function in seen:
                item.add_marker("extra")
            seen.add(item.function)


def pytest_report_header() -> list[str]:
    return [
        f"redlock_fast: {_describe_modules()}; server: {_describe_server()}; "
        f"{platform.python_implementation()} {platform.python_version()}, {os.cpu_count()} cores"
    ]


def _describe_modules() -> str:
    folder = Path(redlock_fast.__file__).resolve().parent
    return "in-tree modules" if folder == SOURCES else f"from {folder}"


def _describe_server() -> str:
    try:
        with LocalMasters(1) as masters:
            info = masters[0].command("INFO", "server").decode()
    except (OSError, RuntimeError) as error:
        return f"none ({error})"
    facts = dict(line.split(":", 1) for line in info.splitlines() if ":" in line)
    if "valkey_version" in facts:
        return f"Valkey {facts['valkey_version']}"
    return f"Redis {facts['redis_version']}"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    marks = {mark.name for mark in metafunc.definition.iter_markers()}
    if "facade" in metafunc.fixturenames and "both_facades" in marks and "sync_only" not in marks:
        asyncio = pytest.param("asyncio", marks=pytest.mark.twin)
        uvloop = pytest.param("uvloop", marks=pytest.mark.slow)
        metafunc.parametrize("facade", ["threads", asyncio, uvloop], indirect=True)


@pytest.fixture
def facade(request: pytest.FixtureRequest) -> Iterator[Any]:
    """The type of client: `redlock_fast.Redlock`, or the asyncio one behind the same verbs."""
    kind = getattr(request, "param", "threads")
    if kind == "threads":
        yield Redlock
        return
    bridge = Bridge(kind)
    yield bridge.client
    bridge.close()


@pytest.fixture(params=["asyncio", pytest.param("uvloop", marks=pytest.mark.twin)])
def run(request: pytest.FixtureRequest, make_local_masters: Any, net: Any) -> Iterator[Runner]:
    """Runs a coroutine on a fresh loop, of each kind in turn; nothing may fail there unseen."""
    runner = Runner(request.param)
    yield runner
    runner.check()


@pytest.fixture
def make_client(
    make_local_masters: MakeLocalMasters, net: Any, facade: Any
) -> Iterator[MakeClient]:
    """A function that makes a client, closed after the test.

    Takes masters, fakes, proxies, and what `Redlock` takes. Settings have their defaults, except
    for `retries=0`. The client has tried to connect, unless `warm=False`: a cold one may be granted
    its first lock by a quorum before the other connections are there, so those get it only later.
    (The fixture needs the other ones so that clients are closed before servers.)
    """
    with ExitStack() as stack:

        def make(masters: Any, *, warm: bool = True, **settings: Any) -> Redlock:
            places = [getattr(master, "url", master) for master in masters]
            settings = {"retries": 0, **settings}
            client: Redlock = facade(places, **settings)
            stack.callback(client.close)
            if warm:
                client.connect()
            return client

        yield make


@pytest.fixture
def masters(make_local_masters: MakeLocalMasters) -> LocalMasters:
    """Three empty masters that know the scripts."""
    return with_scripts_loaded(make_local_masters(3))


@pytest.fixture
def client(masters: LocalMasters, make_client: MakeClient) -> Redlock:
    """A client of these three: connected, one try per acquire."""
    return make_client(masters)


@pytest.fixture
def hasty() -> Iterator[None]:
    """Threads change places as often as can be."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(before)
