"""After `sys.modules` has been restored, a second import doubles no class, sentinel or registry."""

import pytest
from support.helpers import run_script

from redlock_fast.testing import LocalSentinel

pytestmark = pytest.mark.extra

# `forgotten()` removes the modules that its block imports, as `mock.patch.dict` and coverage.py do.
PRELUDE = """
import contextlib, importlib.util, pickle, pkgutil, sys, types

@contextlib.contextmanager
def forgotten():
    modules = set(sys.modules)
    yield
    for name in set(sys.modules) - modules:
        del sys.modules[name]
"""

EVERY_MODULE = """
import asyncio, pottery, pytest, redis  # only once, to save time

def import_all():
    import redlock_fast
    # These need packages that the tests lack, or run a program.
    left_out = ("__main__", "_pyinstaller", "contrib.opentelemetry", "contrib.prometheus")
    left_out += () if importlib.util.find_spec("gevent") else ("_platform.green",)
    names = [each.name for each in pkgutil.walk_packages(redlock_fast.__path__, "redlock_fast.")]
    names = [name for name in names if not any(part in name for part in left_out)]
    return {name: importlib.import_module(name) for name in ["redlock_fast", *names]}

def home(value):
    owner = value if isinstance(value, (type, types.FunctionType)) else type(value)
    return value.__name__ if isinstance(value, types.ModuleType) else str(owner.__module__)

rounds = []
for _ in range(3):
    with forgotten():
        rounds.append(import_all())
first, _, last = rounds
assert len(last) > 150
kept = {name for name in last if last[name] is first[name]}
assert kept >= {"redlock_fast.errors", "redlock_fast.client"}
assert "redlock_fast.compat._shared.fast_path.fast" in kept

# A module that is kept must hold nothing of one that ran again, in this package or another one.
# hiredis is compiled, and gevent does not support a second import.
safe = {*sys.stdlib_module_names, "hiredis", "gevent", "greenlet", "cython"}
for name in sorted(kept):
    assert type(last[name].__spec__.loader) is type(last[name].__loader__), name
    for attribute, value in vars(last[name]).items():
        where = home(value)
        if where == f"{name}.{attribute}":
            assert value is last.get(where, value), where
        elif where not in kept and where.partition(".")[0] not in safe:
            assert where.startswith("_cython"), f"{name}.{attribute} is from {where}"
"""


def check(script, *args):
    done = run_script(PRELUDE + script, *args)
    assert (done.returncode, done.stderr) == (0, "")


def test_no_module_holds_an_object_of_a_module_that_ran_again():
    check(EVERY_MODULE)


EVERY_LOCK = """
import asyncio, redis.asyncio

async def use(url):
    import redlock_fast.asyncio
    from redlock_fast import compat

    def drop_in(name):
        return importlib.import_module(f"redlock_fast.compat.{name}")

    async with redlock_fast.asyncio.Redlock(url) as client, client.lock_all(["a", "b"]):
        with contextlib.suppress(redlock_fast.NotAcquired):
            async with client.lock("a", wait=0):
                sys.exit("two holders")
    with redis.Redis.from_url(url) as server:
        for lock in (
            drop_in("redis_lock").Lock(server, "a"),
            drop_in("python_redis_lock").Lock(server, "a", id="me"),
            drop_in("pottery").Redlock(key="a", masters={server}),
            drop_in("redlock").RedLock("a", [server]),
        ):
            with lock:
                assert compat.path_of(lock).fast
        manager = drop_in("redlock_py").Redlock([server])
        manager.unlock(manager.lock("a", 10_000))
    async with redis.asyncio.Redis.from_url(url) as server:
        manager = drop_in("aioredlock").Aioredlock([server])
        for lock in (
            drop_in("redis_lock_asyncio").Lock(server, "a"),
            drop_in("pottery").AIORedlock(key="a", masters={server}),
            await manager.lock("b", lock_identifier="me"),
        ):
            async with lock:
                # The release must be retried.
                await server.client_kill_filter(_type="normal")
        await manager.destroy()
        assert not await server.exists("a", "b", "lock:a", "redlock:a")

importlib.import_module(sys.argv[2])
sys.modules["logging"].disable()
for _ in range(2):
    with forgotten():
        asyncio.run(use(sys.argv[1]))
"""


@pytest.mark.parametrize("earlier", ["redlock_fast.compat", "redlock_fast", "sys"])
def test_every_kind_of_client_works_whichever_part_is_imported_again(masters, earlier):
    check(EVERY_LOCK, masters[0].url, earlier)


STUBBED = """
with forgotten():
    import redlock_fast.asyncio
stub = sys.modules["redlock_fast.asyncio"] = types.ModuleType("stub")
from redlock_fast import asyncio

assert asyncio is stub
"""


def test_a_second_import_takes_a_stub_from_sys_modules():
    check(STUBBED)


TRACED = """
import redis

def wrap(method):
    scope = {"__name__": "sentry_sdk.integrations.redis.patch"}
    return eval("lambda method: lambda *args, **more: method(*args, **more)", scope)(method)

redis.Redis.execute_command = wrap(redis.Redis.execute_command)
expected = False
for choice in (True, False, True):
    with forgotten():
        from redlock_fast import compat
        from redlock_fast.compat.redis_lock import Lock

        def is_fast():
            return compat.path_of(Lock(redis.Redis.from_url(sys.argv[1]), "res")).fast

        sys.modules["logging"].disable()
        assert is_fast() is compat.bypass_tracers is expected
        expected = compat.bypass_tracers = choice
        assert is_fast() is choice
    assert is_fast() is choice
"""


def test_bypass_tracers_keeps_its_value_and_its_effect(masters):
    check(TRACED, masters[0].url)


REFUSED = """
for _ in range(2):
    with forgotten():
        import redis
        from redlock_fast import NotAcquired, Redlock, compat
        from redlock_fast.compat import redis_lock

        with Redlock(sys.argv[1]) as client, client.lock("res"), Redlock(sys.argv[1]) as rival:
            try:
                with rival.lock("res", wait=0):
                    sys.exit("two holders")
            except NotAcquired as error:
                assert type(pickle.loads(pickle.dumps(error))) is NotAcquired

            assert compat.install("redis_lock") is redis_lock
            with redis.Redis.from_url(sys.argv[1]) as server:
                lock = server.lock("res", timeout=10, blocking=False)
                assert compat.path_of(lock).fast
                try:
                    with lock:
                        sys.exit("two holders")
                except redis.exceptions.LockError:
                    pass
"""


def test_each_import_catches_the_errors_of_the_client_and_of_an_installed_drop_in(masters):
    check(REFUSED, masters.urls[0])


INSTALLED_TWICE = """
import redis  # stays imported, and so keeps the first drop-in

for _ in range(2):
    with forgotten():
        from redlock_fast import compat

        drop_in = compat.install("redis_lock")
        from redis.lock import Lock
        from redlock_fast.compat import redis_lock

        assert redis_lock is importlib.import_module(drop_in.__name__) is drop_in
        with redis.Redis.from_url(sys.argv[1]) as server, server.lock("res", timeout=10) as lock:
            assert type(lock) is drop_in.Lock is Lock
            assert server.exists("res")

# Without another install, the module runs again, on top of the installed class.
assert importlib.import_module(drop_in.__name__) is not drop_in
"""


def test_a_drop_in_can_be_installed_again_in_the_same_redis_py(masters):
    check(INSTALLED_TWICE, masters.urls[0])


INSTALLED_IN_EACH_TEST = """
for name in sys.argv[1:]:
    importlib.import_module(name)
for _ in range(2):
    with forgotten():
        from redlock_fast import compat

        drop_ins = compat.install("redis_lock"), compat.install("redlock_py")
        import redis.lock, redlock

        assert (redis.lock.Lock, redlock) == (drop_ins[0].Lock, drop_ins[1])
        pickle.dumps(redis.lock.Lock)
"""


@pytest.mark.parametrize(
    "earlier", ["redlock_fast", "redis redlock_fast.compat", "redlock_fast.compat.redlock_py"]
)
def test_each_test_can_install_a_drop_in_whatever_stays_imported(earlier):
    check(INSTALLED_IN_EACH_TEST, *earlier.split())


THROUGH_THE_LOADER = """
with forgotten():
    from redlock_fast import NotAcquired
with forgotten():
    assert pkgutil.get_data("redlock_fast", "py.typed") is not None
for _ in range(2):
    with forgotten():
        spec = importlib.util.find_spec("redlock_fast")
        spec.loader = importlib.util.LazyLoader(spec.loader)
        lazy = sys.modules["redlock_fast"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(lazy)
        assert lazy.NotAcquired is NotAcquired
"""


def test_a_second_import_can_be_lazy_or_read_the_packages_files():
    check(THROUGH_THE_LOADER)


STILL_IN_USE = """
with forgotten():
    import redlock_fast.compat.redis_lock
    import redlock_fast.testing
from redlock_fast import NotAcquired

assert redlock_fast.compat.redis_lock.Lock and redlock_fast.testing.LocalMasters
assert not hasattr(redlock_fast.compat, "other")
"""


def test_the_first_importer_can_still_use_the_submodules_that_it_imported():
    check(STILL_IN_USE)


PATCHED = """
import redis
from unittest import mock
from redlock_fast import compat

class Mine(compat.install("redis_lock").Lock):
    pass

redis.lock.Lock = Mine
compat.install("redis_lock")
assert redis.lock.Lock is Mine

replaced = {
    "redlock_py": "redlock",
    "aioredlock": "aioredlock",
    "pottery": "pottery",
    "python_redis_lock": "redis_lock",
    "redis_lock": "redis.lock",
}
for name, module in replaced.items():
    drop_in = compat.install(name)
    for stub in (types.ModuleType(module), mock.MagicMock(), None):
        with mock.patch.dict(sys.modules, {module: stub}):
            assert compat.install(name) is drop_in
            assert sys.modules[module] is stub
"""


def test_a_second_install_leaves_the_programs_own_subclass_or_stub_in_place():
    check(PATCHED)


# The first client is made at import time, and connects only after `ssl` has been imported again.
OVER_TLS = """
import os

assert "ssl" not in sys.modules
for name in ("enum", "re"):  # whether the imports above load these depends on the version
    sys.modules.pop(name, None)
with forgotten():
    from redlock_fast import Redlock

    first = Redlock(sys.argv[1])
import ssl
from redlock_fast import Redlock
from redlock_fast._config.tls import tls_options
from redlock_fast._protocol.connection.tls_stream import fallback_reason

for client in (first, Redlock(sys.argv[1])):
    with client, client.lock("res"):
        pass
reason = fallback_reason(tls_options({"ssl_exclude_verify_flags": ssl.VERIFY_X509_STRICT}, "host"))
assert bool(reason) == (os.environ["REDLOCK_TLS_FALLBACK"] == "1"), reason
"""


def test_tls_works_and_keeps_its_path_after_a_second_import_of_ssl(masters, make_tls_front):
    check(OVER_TLS, make_tls_front(masters[0]).url)


def test_a_lookup_over_tls_works_after_a_second_import_of_ssl(make_tls_front, certs):
    with LocalSentinel() as servers:
        seed = f"localhost:{make_tls_front(servers.sentinels[0]).port}"
        options = f"ssl=false&sentinel_ssl=true&ssl_ca_certs={certs.ca}"
        check(OVER_TLS, f"redis+sentinel://{seed}/{servers.service}?{options}")
