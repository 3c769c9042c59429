"""The client program for one case: the operation under test, background load, and later calls.

It runs in its own process, and sends requests to `trial.py` over stdout and stdin. It only records
the results; `judge.py` checks them.
"""

import _socket
import _thread
import faulthandler
import json
import math
import os
import signal
import sys
import time

SETUP = json.loads(sys.argv[1])
ASKING, real_sleep, real_lookup = _thread.allocate_lock(), time.sleep, _socket.getaddrinfo
now = time.monotonic

TTL = 10_000
RENEWED_TTL = 3000
SHORT_TTL = 1000
WAIT = 6000
CANCEL_S = 1  # an asyncio block must be cancelled within this time after its lock is lost
EXPECTED_ERRORS = {"NoQuorum", "LockLost", "RedisError"}


def ask(*question):
    with ASKING:
        # Unbuffered, because Python aborts if a thread holds the lock of `sys.stdout` at exit.
        line = json.dumps(question).encode() + b"\n"
        while line:
            line = line[os.write(1, line) :]
        return json.loads(os.read(0, 4096))


def look_up(host, *args, **kwargs):
    if host in ("redis.example", b"redis.example") and "@dns" in SETUP["case"]:
        if (seconds := ask("resolve")) is None:
            raise _socket.gaierror(_socket.EAI_AGAIN, "Temporary failure in name resolution")
        real_sleep(seconds)
    return real_lookup("127.0.0.1", *args, **kwargs)


def read_from_cold_disk(event, args):
    """Let other threads run in the middle of each import."""
    if event == "open" and str(args[0]).endswith(".pyc"):
        real_sleep(0.01)


def switch_on_logging():
    """Format every record of the library. Errors go to stderr, where any text fails the case."""
    import logging  # imported late, after gevent's monkey-patching

    errors = logging.StreamHandler()
    errors.setLevel(logging.ERROR)
    logging.basicConfig(handlers=[logging.FileHandler(os.devnull), errors])
    logging.getLogger("redlock_fast").setLevel(logging.DEBUG)


class Program:
    def __init__(self, case, caller, connect):
        self.case, self.caller, self.connect = case, caller, connect
        self.client = connect(SETUP["urls"])
        self.others = []  # additional clients, to be closed at the end
        self.calls, self.holds = [], []
        self.deadlines = {}  # for each role, the latest observed deadline of its lock
        self.running = []
        self.stopping = False
        self.interruptible = False

    # -- recorded calls. A `role` names the caller, and is also the default name of its lock. The
    # caller under test has the role "subject".

    def begin(self, role, what, wait=None):
        call = {"role": role, "what": what, "wait": wait, "start": now()}
        if role == "subject":
            self.interruptible = True
        return call

    def end(self, call, outcome):
        if call["role"] == "subject":
            self.interruptible = False
        if isinstance(outcome, self.caller.interruption):
            outcome = "interrupted"
        elif isinstance(outcome, Exception):
            taken = type(outcome).__name__ in ("NotAcquired", "LockError")
            classes = {each.__name__ for each in type(outcome).__mro__}
            call["unexpected"] = not (taken or classes & EXPECTED_ERRORS)
            outcome = "taken" if taken else f"{type(outcome).__name__}: {outcome}"
        self.calls.append({**call, "end": now(), "outcome": outcome})

    async def call(self, role, what, function, *args, ttl=TTL):
        call = {**self.begin(role, what), "ttl": ttl}
        try:
            result = await self.caller.result(function(*args))
        except (Exception, self.caller.interruption) as error:  # noqa: BLE001 - recorded
            return self.end(call, error)
        self.end(call, "returned False" if result is False else "ok")
        return result

    async def block(
        self, role, body=None, name=None, client=None, kind="lock", ttl=TTL, wait=None, **options
    ):
        name, client = name or role, client or self.client
        context = client.block(kind, SETUP["prefix"] + name, ttl, wait, **options)

        async def inside(lock):
            nonlocal call
            self.end(call, "taken" if lock is None else "ok")
            if lock is None:
                call = None
                return
            call = {**call, "what": "hold", "start": now(), "ttl": ttl}
            remaining = client.remaining(lock)
            valid_until = call["start"] + (ttl if remaining is None else remaining) / 1000
            try:
                if body:
                    await body(lock)
            finally:
                valid_until = max(valid_until, self.deadlines.pop(role, 0))
                self.holds.append((name, call["start"], min(now(), valid_until), role))
            # Time the release as a call of its own. If the lock is already lost, stay in the "hold"
            # call, so that the LockLost from leaving the block is recorded there.
            if client.remaining(lock) != 0:
                call = self.begin(role, "release")

        call = self.begin(role, kind, wait)
        try:
            await self.caller.within(context, inside)
        except (Exception, self.caller.interruption) as error:  # noqa: BLE001 - recorded
            self.end(call, error)
        else:
            if call:
                self.end(call, "ok")

    async def probe(self, lock, name="subject", extended_since=None):
        """Have `trial.py` record the key's real expiry, and the deadline that the holder sees."""
        at, remaining = now(), self.client.remaining(lock)
        if remaining:
            self.deadlines[name] = at + remaining / 1000
        ask("probe", name, at, remaining, extended_since)

    async def expect_cancellation(self, seconds):
        """Sleep for `seconds`, by which time the lock is lost.

        The asyncio client must then cancel this task. Report a failure if it does not.
        """
        await self.caller.sleep(seconds)
        if self.case.caller == "asyncio":
            await self.caller.sleep(CANCEL_S)
            ask("uncancelled")

    async def extend(self, role, lock):
        start = now()
        if await self.call(role, "extend", self.client.extend, lock, SETUP["long_ttl"]):
            await self.probe(lock, role, start)

    async def until(self, *question, limit_s=10):
        end = now() + limit_s
        while not ask(*question) and now() < end:
            await self.work(0.02)

    async def until_clean(self, name):
        """Wait until no key starts with `name`, but at most until 3 s after the faults end."""
        end = now() + 3
        while not ask("clean", name) and not (now() > end and ask("over", 3)):
            await self.caller.sleep(0.05)

    async def arm(self, _lock=None):
        ask("arm")
        # "arm" enables the faults, which may close or reset the idle connection at once. Give the
        # FIN or RST time to reach the client.
        if self.case.state == "warm":
            await self.work(0.02)
        if self.case.load == "tasks":
            for i in range(5000):
                self.spawn(self.block("task", name=f"task{i}", wait=None if i % 10 else 300))

    async def work(self, seconds):
        if self.case.load == "blocked":
            real_sleep(seconds)
        else:
            await self.caller.sleep(seconds)

    def spawn(self, coroutine):
        self.running.append(self.caller.spawn(coroutine))

    def another_client(self, urls):
        self.others.append(self.connect(SETUP[urls]))
        return self.others[-1]

    # -- operations

    async def do_enter(self, kind="lock", wait=None):
        await self.arm()
        await self.block("subject", self.probe, kind=kind, wait=wait)

    async def do_short_wait(self):
        await self.do_enter(wait=500)

    async def do_try_lock(self):
        await self.do_enter("try_lock")

    async def do_renewed(self, renew=True):
        await self.arm()
        await self.block(
            "subject",
            lambda _: self.until("everywhere", now(), limit_s=math.inf),
            ttl=SETUP["long_ttl"],
            renew=renew,
        )

    async def do_unrenewed(self):
        await self.do_renewed(renew=False)

    async def do_wait(self):
        """Wait for a lock that is held by another client, which the faults do not affect."""

        async def hold(_lock):
            await self.arm()
            held.append(True)
            await self.caller.sleep(0.3)

        held = []
        other = self.another_client("direct_urls")
        self.spawn(self.block("other", hold, "subject", other, wait=600_000))
        while not held:
            await self.caller.sleep(0.005)
        await self.block("subject", self.probe, wait=WAIT)

    async def do_turns(self):
        """Take turns on one lock with three other clients, which the faults do not affect."""

        async def take_turns(role, client):
            while now() < end:
                await self.block(
                    role, lambda _: self.caller.sleep(0.01), "subject", client, wait=WAIT
                )
                await self.caller.sleep(0.005)

        clients = [self.another_client("direct_urls") for _ in range(3)]
        await self.arm()
        end = now() + 3
        others = [self.caller.spawn(take_turns("other", client)) for client in clients]
        await take_turns("subject", self.client)
        for other in others:
            await self.caller.join(other)

    async def do_extend(self):
        async def body(lock):
            await self.arm()
            await self.extend("subject", lock)

        await self.block("subject", body)

    async def do_short_extend(self):
        async def body(lock):
            await self.arm()
            await self.call("subject", "extend", lock.extend, SHORT_TTL, ttl=SHORT_TTL)
            await self.probe(lock)

        await self.block("subject", body, ttl=SHORT_TTL, renew=False)

    async def do_renewal(self, ttl=RENEWED_TTL):
        # The "busy" load has 40 CPU-bound threads. They slow a TLS reconnect so much that a lock
        # with a short ttl would expire first.
        if self.case.load == "busy" and self.case.loses_connection:
            ttl = TTL

        async def body(lock):
            end = now() + 1.3 * ttl / 1000
            await self.arm()
            ask("start_rival")
            try:
                while now() < end:
                    await self.work(0.2)
                    await self.probe(lock)
                if self.client.remaining(lock) == 0:
                    await self.expect_cancellation(0)
            finally:
                ask("stop_rival")

        await self.block("subject", body, ttl=ttl)

    async def do_short_renewal(self):
        await self.do_renewal(SHORT_TTL)

    async def do_loss(self):
        """Delete a held lock's keys. The holder makes no call, so renewal must detect the loss."""

        async def body(_lock):
            await self.arm()
            ask("delete")
            await self.expect_cancellation(SHORT_TTL / 1000)

        await self.block("subject", body, ttl=SHORT_TTL)

    async def do_detach(self, late=False):
        async def body(lock):
            await self.arm()
            if late:  # wait until the fault has hit a renewal, and detach just after that
                await self.until("struck", limit_s=4)
            if await self.call("subject", "detach", lock.detach):
                ask("detached")

        await self.block("subject", body, ttl=RENEWED_TTL if late else TTL)

    async def do_late_detach(self):
        await self.do_detach(late=True)

    async def do_release(self):
        await self.block("subject", self.arm)
        await self.until_clean("subject")  # the key must be deleted without any further call

    async def do_close(self):
        await self.block("subject", self.arm)
        await self.call("subject", "close", self.client.close)

    async def do_exit(self):
        if self.case.caller == "asyncio":  # an asyncio client must be closed before exit
            await self.do_close()
        else:
            await self.block("subject", self.arm)

    async def do_os_exit(self):
        """End as a worker of `multiprocessing` does, without `atexit`."""
        await self.block("subject", self.arm)
        self.report()
        os._exit(0)

    # -- loads

    async def repeat(self, role, name, client, period_s, offset_s=0, kinds=(("lock", None),)):
        while True:
            await self.caller.sleep(period_s - (now() - offset_s) % period_s)
            if self.stopping:
                return
            kind, wait = kinds[int(now() / period_s) % len(kinds)]
            body = (lambda _: self.caller.sleep(0.005)) if role == "rival" else None
            await self.block(role, body, name, client, kind, wait=wait)

    async def compute(self, name):
        async def body(_lock):
            end = time.thread_time() + 0.1
            while time.thread_time() < end and not self.stopping:
                sum(range(1000))

        while not self.stopping:
            await self.block("load", body, name)

    async def start_load(self):
        load = self.case.load
        if load == "beside":
            self.spawn(self.repeat("load", "load", self.client, 0.05))
        elif load == "busy":
            for i in range(40):
                self.spawn(self.compute(f"load{i}"))
        elif load in ("rivals", "clients"):
            clients = [self.another_client("urls") for _ in range(3 if load == "rivals" else 300)]
            for client in clients:
                await self.block("warm-up", client=client)
            kinds = ("try_lock", None), ("lock", 30), ("try_lock", None), ("write_lock", 30)
            for i, client in enumerate(clients):
                if load == "rivals":  # the rivals all call at the same instant
                    self.spawn(self.repeat("rival", "shared", client, 0.05, kinds=kinds))
                else:
                    self.spawn(self.repeat("load", f"load{i}", client, 1, i / 300))

    # -- running the case

    async def operate(self, bystander=None):
        """Run the operation and follow-up calls. `bystander` is another lock, held throughout."""
        await self.start_load()
        steady = self.case.load in ("beside", "clients") and self.case.state == "warm"
        if steady:
            await self.caller.sleep(1.1)
        await getattr(self, f"do_{self.case.operation}")()
        if self.case.operation in ("close", "exit"):
            return
        if self.case.load == "seldom":
            ask("disarm", False)
            await self.until("over", 2.5)
            ask("disarm", True)  # close the connections, as a server's idle timeout would
            await self.work(0.02)
        else:
            await self.block("next", name="next1")
            await self.until("over", 0)
        await self.block("next", name="next2", kind="try_lock")
        ask("disarm", False)
        await self.until("over", 3 if steady else 0)
        if bystander:
            await self.extend("bystander", bystander)
        self.stopping = True
        for other in self.running:
            await self.caller.join(other)

    async def main(self):
        if "interrupt" in dict(self.case.faults):
            self.caller.on_signal(lambda: self.interruptible and not ASKING.locked())
        for _ in range(5 if self.case.state == "warm" else 0):
            await self.block("warm-up")
            await self.caller.sleep(self.case.round_trip_s)  # let the slowest server reply too
        if self.case.state == "warm" and self.case.load not in ("alone", "seldom", "blocked"):
            await self.block("bystander", self.operate)
        else:
            await self.operate()
        if self.case.operation not in ("close", "exit"):
            await self.until_clean("")
            for client in [self.client, *self.others]:
                await self.call("last", "close", client.close)
        self.report()

    def report(self):
        ask("report", self.calls, self.holds)


def main():
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR2)
    _socket.getaddrinfo = look_up
    if "/gevent/" in SETUP["case"]:
        from gevent import monkey

        monkey.patch_all()
    import callers
    from cases import DROP_INS, Case

    switch_on_logging()
    case = Case.parse(SETUP["case"])
    asynchronous = case.caller == "asyncio"

    def connect(urls):
        if SETUP["reference"] or case.caller in DROP_INS:
            timeout = None if case.caller == "permanent" else 60  # long, because it is not renewed
            is_dropin = not SETUP["reference"]
            return callers.RedisPy(urls, asynchronous, is_dropin, timeout, **case.redis_options)
        return callers.Native(urls, asynchronous)

    kind = {"asyncio": callers.Tasks, "gevent": callers.Greenlets}.get(case.caller, callers.Threads)
    caller = kind()
    program = Program(case, caller, connect)
    if (case.state, case.load) == ("fresh", "alone"):
        sys.setswitchinterval(1e-4)
    elif case.state == "cold":
        sys.addaudithook(read_from_cold_disk)
    caller.run(program.main())


if __name__ == "__main__":
    main()
