"""Threads that share a client over TLS. With the fallback, one of them decrypts for all."""

import _thread
import signal
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.helpers import HOUR, eventually, keys_of, pair, pttls_of, state_of

from redlock_fast import Redlock

NO_TICK_NS = 10**12
# A thread count well above `FEW_ROUNDS` (8) in thread_runner.pyx. With more concurrent calls than
# that, a thread may leave its commands for another thread to send.
MANY = 24


@pytest.mark.parametrize(
    ("encrypted", "hung", "threads"), [(1, False, 8), (3, False, 8), (3, True, 8), (1, False, MANY)]
)
def test_every_thread_is_woken_by_its_replies_without_a_timer(
    make_tls_front, masters, make_client, encrypted, hung, threads
):
    """Only a reply can wake a thread in time here, so a missed wake-up fails the test.

    Both `master_timeout` and `tick_ns`, the interval at which waiting threads wake to check for
    signals, are set to many minutes.
    """
    fronts = [make_tls_front(masters[i]) for i in range(encrypted)]
    client = make_client([*fronts, *list(masters)[encrypted:]], master_timeout=600_000)
    client._driver.io.tick_ns = NO_TICK_NS
    pair(client)
    fronts[0].down.holding = hung

    def work(i):
        for _ in range(20):
            assert client.acquire(f"res {i}", HOUR, wait=0).release()

    with ThreadPoolExecutor(threads) as pool:
        calls = [pool.submit(work, i) for i in range(threads)]
        try:
            for call in calls:
                call.result(20)
        finally:
            fronts[0].heal()
            client.close()


@pytest.mark.parametrize("changes_path", [False, True])
@pytest.mark.tls_path("native")
def test_no_wake_up_is_lost_while_one_server_keeps_reconnecting(
    make_tls_front, masters, make_client, monkeypatch, tls_path, changes_path
):
    """While one thread is in a slow handshake step, others leave their commands for it to send.

    They must still be woken by their replies. The client's timers are set to many minutes, so a
    missed wake-up fails the test.
    """

    class Slow(ssl.SSLObject):
        def do_handshake(self):
            if not self.server_side:
                time.sleep(0.003)
            super().do_handshake()

    monkeypatch.setattr(ssl.SSLContext, "sslobject_class", Slow)
    fronts = [make_tls_front(master) for master in masters]
    client = make_client(fronts, master_timeout=600_000)
    client._driver.io.tick_ns = NO_TICK_NS
    stop = threading.Event()

    def work(i):
        while not stop.is_set():
            assert client.acquire(f"res {i}", HOUR, wait=0).release()

    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(work, i) for i in range(8)]
        try:
            for done in range(1, 7):
                if changes_path:
                    tls_path.expected = "fallback"
                    monkeypatch.setenv("REDLOCK_TLS_FALLBACK", str(done % 2))
                fronts[0].reset()
                eventually(lambda done=done: fronts[0].handshakes > done)
                enough = fronts[0].up.passed + 5000
                eventually(lambda enough=enough: fronts[0].up.passed > enough)
            stop.set()
            for call in calls:
                call.result(20)
        finally:
            client.close()


def test_all_commands_of_many_threads_reach_the_server(make_tls_front, masters, make_client):
    """The threads finish together, so no later call would flush a command that was left unsent."""
    server = [masters[0]]
    client = make_client([make_tls_front(masters[0])])
    names = [f"res {i}" for i in range(MANY)]

    def acquire_and_extend(name):
        lock = client.acquire(name, HOUR, wait=0)
        lock.extend(2 * HOUR)
        return lock

    def check_and_release(name, lock):
        return client.locked(name) and lock.release()

    with ThreadPoolExecutor(MANY) as pool:
        for _ in range(5):
            locks = list(pool.map(acquire_and_extend, names))
            assert all(pttls_of(server, name)[0] > HOUR for name in names)
            assert all(pool.map(check_and_release, names, locks))
            eventually(lambda: keys_of(server) == [[]])


def test_the_gil_is_released_when_encrypted_replies_are_late(make_tls_front, masters, make_client):
    """The proxy holds back the reply until a second Python thread lets it through.

    That thread needs the GIL, so `acquire` succeeds only if it releases the GIL while it waits.
    """
    front = make_tls_front(masters[0])
    client = make_client([front], master_timeout=20_000)
    over = threading.Event()

    def compute():
        while not over.is_set():
            if front.down.holding and front.up.passed > sent:
                front.heal()

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        for _ in range(5):
            pair(client)
        sent = front.up.passed
        front.down.holding = True
        assert client.acquire("late", HOUR, wait=0)
    finally:
        over.set()
        thread.join()


def signal_before_the_reply(front, sent):
    eventually(lambda: front.up.passed > sent)
    # Signal this helper thread, so that the main thread is not woken. The main thread then runs the
    # Python handler only when the reply wakes it.
    signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
    front.heal()


def test_a_signal_handler_during_a_wait_runs_outside_ssl_and_can_use_the_client(
    make_tls_front, masters, make_client
):
    """A pending signal handler must run before the client calls `ssl` to decrypt the reply.

    The client holds its internal mutex during that call, so a handler that ran there would block
    other calls and renewal.
    """
    front = make_tls_front(masters[0])
    client = make_client([front], master_timeout=20_000)
    client._driver.io.tick_ns = NO_TICK_NS
    pair(client)
    seen = []
    previous = signal.signal(signal.SIGUSR1, lambda *_: seen.append(client.locked("job")))
    try:
        front.down.holding = True
        with ThreadPoolExecutor(1) as pool:
            pool.submit(signal_before_the_reply, front, front.up.passed)
            assert client.acquire("job", HOUR, wait=0)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert seen == [True]


def test_replies_are_still_decrypted_after_a_caller_is_interrupted(
    make_tls_front, masters, make_client
):
    front = make_tls_front(masters[0])
    client = make_client([front], master_timeout=600_000)
    client._driver.io.tick_ns = NO_TICK_NS
    # The client points to the C struct (`WaitSlot`) of the waiting call that is to decrypt replies.
    # If an interrupt left that pointer stale, a next call that reused the same struct would hide
    # the bug. So first enlarge the pool of these structs with six concurrent calls.
    front.down.holding = True
    with ThreadPoolExecutor(6) as pool:
        calls = pool.map(client.locked, "abcdef")
        eventually(lambda: state_of(client, 0)["in_flight"] == 6)
        front.heal()
    assert not any(calls)
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with ThreadPoolExecutor(1) as pool:
            # The second `locked` would hang if it relied on the interrupted call to decrypt its
            # reply. Try five times: a call that happens to start after 5 ms of idleness always
            # decrypts for itself, and would hide that bug.
            for _ in range(5):
                pair(client)
                front.down.holding = True
                pool.submit(signal_before_the_reply, front, front.up.passed)
                with pytest.raises(KeyboardInterrupt):
                    client.locked("job")
                assert client.locked("job") is False
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.sampled
@pytest.mark.timing
@pytest.mark.parametrize("connected", [False, True])
def test_renewal_works_after_the_start_of_a_background_thread_was_interrupted(
    make_tls_front, masters, monkeypatch, connected
):
    """Under gevent, a signal handler can raise while a lookup or renewal thread is starting."""

    def interrupt(*_):
        raise KeyboardInterrupt

    with Redlock(make_tls_front(masters[0]).url) as client:
        if connected:
            client.connect()
        with monkeypatch.context() as patch:
            patch.setattr(_thread, "start_new_thread", interrupt)
            for _ in range(10):
                with pytest.raises(KeyboardInterrupt), client.lock("job", 1000):
                    pass
        with client.lock("job", 1000) as lock:
            assert not lock.wait_lost(1300)
