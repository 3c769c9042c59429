"""A drop-in goes through PySocks, and keeps the fast path with other classes in `socket.socket`."""

import select
import socket
import socketserver
import threading
from contextlib import suppress
from unittest import mock

import gevent.socket
import pytest
import redis
import socks
from support.dropins import SEVERAL, SINGLE, scene_of

from redlock_fast.compat import path_of, redis_lock

STANDARD = socket.socket


class Tunnel(socketserver.BaseRequestHandler):
    """A SOCKS4 proxy that connects every client to `server.far_port`, whatever it asks for."""

    def handle(self):
        near = self.request
        with STANDARD() as far, suppress(ConnectionError):
            near.recv(9, socket.MSG_WAITALL)
            far.connect(("127.0.0.1", self.server.far_port))
            near.sendall(b"\0\x5a" + bytes(6))
            while ready := select.select([near, far], [], [], 30)[0]:
                if not (data := ready[0].recv(65536)):
                    return
                (far if ready[0] is near else near).sendall(data)


@pytest.fixture
def servers(make_local_masters, monkeypatch):
    """A local server, and the one that its address leads to through PySocks's default proxy."""
    near, far = make_local_masters(2)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel) as proxy:
        proxy.far_port = far.port
        thread = threading.Thread(target=proxy.serve_forever, args=[0.01])
        thread.start()
        monkeypatch.setattr(socks.socksocket, "default_proxy", None)  # to restore it
        socks.set_default_proxy(socks.SOCKS4, *proxy.server_address)
        yield near, far
        proxy.shutdown()
        thread.join()


@pytest.mark.sampled
@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_a_drop_in_locks_the_server_that_its_client_reaches_through_pysocks(servers, kind):
    near, far = servers
    with scene_of(kind) as scene:
        client = scene.client(near)
        assert path_of(scene.subject(client).lock).fast
        with mock.patch("socket.socket", socks.socksocket):
            first, second = scene.subject(client), scene.subject(client)
            assert first.acquire()
            assert not second.acquire()
            assert path_of(first.lock).reason == "socket.socket is replaced by socks.socksocket"
            with mock.patch("socket.socket", STANDARD):
                assert (near.keys(), far.keys()) == ([], [kind.key.encode()])
            first.release()
        assert not far.command("EXISTS", kind.key)


@pytest.mark.parametrize(
    "replacement",
    [
        gevent.socket.socket,
        type("Guarded", (STANDARD,), {"__new__": None}),
        type("Fake", (), {"connect": None}),
        mock.MagicMock(),
    ],
    ids=["gevent", "subclass", "fake", "mock"],
)
@pytest.mark.parametrize("patched", [{}, {"connect": None}], ids=["", "connect is assigned"])
def test_other_replacements_keep_the_fast_path(replacement, patched, monkeypatch):
    lock = redis_lock.Lock(redis.Redis(), "res", 10)
    with monkeypatch.context() as patch:
        for name, value in patched.items():
            patch.setattr(STANDARD, name, value)
        patch.setattr(socket, "socket", replacement)
        assert path_of(lock).fast
