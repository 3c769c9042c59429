"""New connections use the current certificate files, and open connections are not disturbed."""

import shutil
import threading
from pathlib import Path

import pytest
from support.helpers import HOUR, eventually

from redlock_fast import NoQuorum
from redlock_fast._config.tls_context import SharedContext
from redlock_fast._io.lookups import resolver

OLD, NEW = ("email", "client@redis.example"), ("DNS", "other.example")


def publish(volume, version, ca, identity):
    """Update a volume as Kubernetes does, by swapping the link `..data`."""
    (volume / version).mkdir()
    for name, source in ("ca.crt", ca), ("tls.crt", identity.cert), ("tls.key", identity.key):
        shutil.copy(source, volume / version / name)
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")
    (volume / "..data_tmp").symlink_to(version)
    (volume / "..data_tmp").replace(volume / "..data")


def url_of(certs, front, volume):
    names = {"ssl_ca_certs": "ca.crt", "ssl_certfile": "tls.crt", "ssl_keyfile": "tls.key"}
    return certs.url(front.port, **{option: str(volume / name) for option, name in names.items()})


def works(api, client):
    try:
        lock = api.call(client.acquire, "name", HOUR, wait=5000)
    except NoQuorum:
        return False
    return api.call(client.release, lock)


def identity_after_reconnect(api, client, front):
    before = front.handshakes
    front.reset()
    eventually(lambda: works(api, client) and front.handshakes > before)
    return front.client_certs[-1][0]


@pytest.fixture
def front(make_local_masters, make_tls_front, certs, tmp_path):
    publish(tmp_path, "1", certs.ca, certs.client)
    return make_tls_front(make_local_masters(1)[0], client_certs=True)


def test_a_reconnect_uses_the_certificate_from_a_swapped_secret_volume(api, front, certs, tmp_path):
    client = api.client([url_of(certs, front, tmp_path)])
    assert identity_after_reconnect(api, client, front) == OLD
    publish(tmp_path, "2", certs.ca, certs.other)
    shutil.rmtree(tmp_path / "1")
    assert identity_after_reconnect(api, client, front) == NEW


def test_replacing_a_wrong_ca_file_lets_the_same_client_connect(api, front, certs, tmp_path):
    publish(tmp_path, "2", certs.other_ca, certs.client)
    client = api.module.Redlock(url_of(certs, front, tmp_path))
    try:
        with pytest.raises(NoQuorum, match="certificate"):
            api.call(client.acquire, "name", HOUR)
        publish(tmp_path, "3", certs.ca, certs.client)
        eventually(lambda: works(api, client))
    finally:
        api.close(client)


def test_the_old_certificate_is_used_until_both_new_files_are_complete(
    api, front, certs, tmp_path, caplog
):
    client = api.client([url_of(certs, front, tmp_path)])
    certificate = Path(certs.other.cert).read_bytes()
    (tmp_path / "tls.crt").write_bytes(certificate[:100])
    assert works(api, client)
    assert front.accepted == 1
    assert identity_after_reconnect(api, client, front) == OLD
    (tmp_path / "tls.crt").write_bytes(certificate)
    assert identity_after_reconnect(api, client, front) == OLD
    assert "ssl_keyfile: the key is not the one" in caplog.text
    shutil.copy(certs.other.key, tmp_path / "tls.key")
    assert identity_after_reconnect(api, client, front) == NEW


def test_files_are_not_read_in_the_calling_thread(api, front, certs, tmp_path, monkeypatch):
    threads = []
    monkeypatch.setattr(SharedContext, "refresh", lambda _: threads.append(threading.get_ident()))
    api.client([url_of(certs, front, tmp_path)])
    assert threads
    assert api.call(threading.get_ident) not in threads


def test_a_client_connects_when_no_thread_can_start(api, front, certs, tmp_path, monkeypatch):
    class NoWorkers:
        def submit(self, job):
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr(resolver, "_file_workers", NoWorkers())
    assert works(api, api.client([url_of(certs, front, tmp_path)]))
