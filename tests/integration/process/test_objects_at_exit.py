"""Whatever a program gives the library, its own objects are finalized at exit.

Each class or function of the program refers to its globals. If the library kept one in a C global,
or hid it from the garbage collector, the witness would not be finalized, nor its file written.
"""

import re

import pytest
from support.helpers import needs_gevent, run_script

PRELUDE = """
import asyncio, enum, logging, os, sys, threading
import redlock_fast.asyncio
from redlock_fast import Redlock

class Witness:
    def __del__(self, write=os.write):
        write(1, b"finalized")

class Name(str, enum.Enum):
    JOB = "job"

    def describe(self): ...

class Provider:
    def get_credentials(self):
        return "default", "any"

    async def get_credentials_async(self):
        return self.get_credentials()

def callback(*args):
    return True

url, port = sys.argv[1], int(sys.argv[2])
plain = {"host": "127.0.0.1", "port": port}
provided = {**plain, "credential_provider": Provider()}
witness, report = Witness(), open(sys.argv[3], "w")
report.write("written")
"""

NATIVE = {
    "logging": """
class Formatter(logging.Formatter):
    def format(self, record):
        return ""

logging.basicConfig(filename=os.devnull)
logging.root.handlers[0].setFormatter(Formatter())
for name in "redlock_fast", "redlock_fast.steps":
    logging.getLogger(name).addFilter(callback)
    logging.getLogger(name).setLevel("DEBUG")
lock = Redlock(url).acquire("job", 60_000, renew=True)
""",
    "hooks of the standard library": """
import contextvars, copyreg, signal, typing, warnings
sys.excepthook = threading.excepthook = warnings.showwarning = callback
signal.signal(signal.SIGTERM, callback)
copyreg.pickle(Provider, callback)
typing.List[Provider]
contextvars.ContextVar("user").set(callback)
threading.current_thread().user = callback
lock = Redlock(url).acquire("job", 60_000, renew=True)
""",
    "names": """
class Raw(bytes):
    def describe(self): ...

client = Redlock(url, prefix=Name.JOB, owner=Name.JOB)
with client.lock(Name.JOB) as released, client.lock_all([Raw(b"a"), "b"]) as group:
    assert released.resource is Name.JOB
with client.semaphore(Name.JOB, 2) as permit, client.read_lock(Name.JOB) as reader:
    pass
held = client.acquire_many([Name.JOB, Raw(b"raw")], 60_000)
assert not client.acquire(Name.JOB, 60_000, wait=20)
""",
    "numbers": """
class Number(int):
    def describe(self): ...

client = Redlock(url, retries=Number(2), retry_delay=Number(100))
lock = client.acquire("job", Number(60_000), wait=Number(5000))
assert lock.extend(Number(70_000))
""",
    "callbacks and subclasses": """
class Client(Redlock):
    def describe(self): ...

client = Client(url)
block = client.lock("job", on_lost=callback, reentrant=True)
lock = block.__enter__()
decorated = client.lock("other")(callback)
decorated()
""",
    "provider": """
unused, idle, closed, holding = (Redlock(provided) for _ in range(4))
assert not idle.locked("job") and not closed.locked("job")
closed.close()
lock = holding.acquire("job", 60_000, renew=True)
""",
    "provider in a forked child": """
client = Redlock(provided)
lock = client.acquire("job", 60_000, renew=True)
import warnings; warnings.simplefilter("ignore")  # the provider's thread may still exist
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
assert client.locked("job")
""",
    "provider of a Sentinel": """
from redis.sentinel import Sentinel
sentinel = Sentinel([("127.0.0.1", port)], sentinel_kwargs={"credential_provider": Provider()})
client = Redlock(sentinel.master_for("service"))
""",
    "asyncio": """
class Loop(asyncio.SelectorEventLoop):
    def describe(self): ...

async def main():
    async with closed, closed.lock(Name.JOB, on_lost=callback) as lock:
        pass
    return lock, await unclosed.acquire(Name.JOB, 60_000, renew=True)

closed, unclosed = redlock_fast.asyncio.Redlock(url), redlock_fast.asyncio.Redlock(provided)
with asyncio.Runner(loop_factory=Loop) as runner:
    locks = runner.run(main())
""",
    "metrics and traces": """
import contextvars, prometheus_client
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from redlock_fast.contrib import opentelemetry, prometheus

class Processor(SpanProcessor):
    def on_end(self, span): ...

client, tracers = Redlock(provided), TracerProvider()
tracers.add_span_processor(Processor())
opentelemetry.instrument({"main": client}, tracer_provider=tracers)
prometheus_client.REGISTRY.register(prometheus.Collector({"main": client}))
contextvars.ContextVar("user").set(callback)
with client.lock("job") as lock:
    pass
""",
    "second import": """
import redlock_fast.compat.redis_lock
logging.getLogger("redlock_fast").addFilter(callback)
for name in [name for name in sys.modules if name.startswith("redlock_fast")]:
    del sys.modules[name]
import redlock_fast.asyncio, redlock_fast.compat.redis_lock
""",
}

SERVERS = """
import redis, redis.asyncio

def derived(base):
    return type("Derived", (base,), {"describe": callback})

class Patched(redis.Redis):
    def execute_command(self, *args, **options):
        return super().execute_command(*args, **options)

servers = derived(redis.Redis)(**plain), redis.Redis(db=1, **provided), Patched(db=2, **plain)
"""

DROP_INS = {
    "redis_lock": """
locks = [derived(module.Lock)(server, Name.JOB) for server in servers]
assert all(lock.acquire() for lock in locks)
chosen = module.Lock(servers[0], "chosen")
assert chosen.acquire(token=Name.JOB)
""",
    "python_redis_lock": """
locks = [derived(module.Lock)(server, Name.JOB, id=Name.JOB) for server in servers]
locks.append(derived(module.Lock)(servers[0], "renewed", expire=60, auto_renewal=True))
assert all(lock.acquire() for lock in locks)
""",
    "pottery": """
locks = [derived(module.Redlock)(key=Name.JOB, masters={server}) for server in servers]
assert all(lock.acquire() for lock in locks)
""",
    "redlock": """
locks = [derived(module.RedLock)(Name.JOB, [server]) for server in servers]
assert all(lock.acquire() for lock in locks)
""",
    "redlock_py": """
managers = [derived(module.Redlock)([server]) for server in servers]
locks = [manager.lock(Name.JOB, 60_000) for manager in managers]
assert all(locks)
""",
    "redis_lock_asyncio": """
lock = derived(module.Lock)(derived(redis.asyncio.Redis)(**provided), Name.JOB)
assert asyncio.run(lock.acquire())
""",
    "aioredlock": """
manager = derived(module.Aioredlock)([derived(redis.asyncio.Redis)(**provided)])
lock = asyncio.run(manager.lock(Name.JOB))
""",
}


@pytest.fixture
def check(masters, tmp_path):
    def run(body, url=masters[0].url, first="", log=""):
        report = tmp_path / "report"
        done = run_script(first + PRELUDE + body, url, str(masters[0].port), str(report))
        assert re.fullmatch(log, done.stderr)
        assert (done.returncode, done.stdout) == (0, "finalized")
        assert report.read_text() == "written"

    return run


@pytest.mark.sampled
@pytest.mark.parametrize("kind", NATIVE)
def test_what_the_client_is_given_is_finalized(check, kind):
    check(NATIVE[kind])


@pytest.mark.extra
@pytest.mark.parametrize("kind", ["logging", "hooks of the standard library", "asyncio"])
def test_an_open_tls_connection_keeps_nothing_alive(check, masters, make_tls_front, kind):
    check(NATIVE[kind], make_tls_front(masters[0]).url)


@needs_gevent
@pytest.mark.extra
@pytest.mark.parametrize("kind", ["callbacks and subclasses", "provider"])
def test_what_the_client_is_given_under_gevent_is_finalized(check, kind):
    check(NATIVE[kind], first="from gevent import monkey; monkey.patch_all()")


@pytest.mark.extra
@pytest.mark.versions
@pytest.mark.sampled
@pytest.mark.parametrize("name", DROP_INS)
def test_what_a_drop_in_is_given_is_finalized(check, name):
    check(f"{SERVERS}import redlock_fast.compat.{name} as module{DROP_INS[name]}")


@pytest.mark.extra
@pytest.mark.parametrize("name", DROP_INS)
def test_a_second_import_of_a_drop_in_keeps_nothing_alive(check, name):
    use = f"import redlock_fast.compat.{name} as module{DROP_INS[name]}"
    check(f"""{SERVERS}import redlock_fast.compat.{name}
logging.getLogger("redlock_fast").addFilter(callback)
for name in [name for name in sys.modules if name.startswith("redlock_fast")]:
    del sys.modules[name]
{use}""")


GUARD = """
class Guard:
    def __init__(self, lock):
        self.lock = lock

    def __del__(self):
        self.lock.release()

"""
GUARDED = {
    "formatter": NATIVE["logging"],
    "provider": "lock = Redlock(provided).acquire(Name.JOB, 60_000, renew=True)",
}


@pytest.mark.extra
@pytest.mark.parametrize("kind", GUARDED)
def test_a_guard_among_those_objects_releases_its_lock(check, masters, kind):
    check(f"{GUARD}{GUARDED[kind]}\nguard = Guard(lock)")
    assert not masters[0].command("EXISTS", "job")


@needs_gevent
@pytest.mark.extra
def test_a_release_at_exit_does_not_raise_because_gevent_can_no_longer_log(masters):
    program = f"""
from gevent import monkey; monkey.patch_all()
import os, redlock_fast

class Guard:
    def __del__(self):
        os.write(1, b"%r" % self.lock.release())

guard, client = Guard(), redlock_fast.Redlock({masters[0].url!r})
guard.lock = client.acquire("job", 60_000)
assert redlock_fast.Redlock({masters[0].url!r}).release_token("job", guard.lock.token)
"""
    done = run_script(program)
    assert (done.stdout, done.stderr) == ("False", "")
