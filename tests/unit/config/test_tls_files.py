"""A shared TLS context is reloaded when its files change, and kept while they are unusable."""

import os
import shutil
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
from support.helpers import in_child
from support.settings import one, refused

from redlock_fast._config import tls_context


@pytest.fixture(autouse=True)
def _no_system_authorities(monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "system"))


@pytest.fixture
def files(certs, tmp_path):
    sources = {"ca_certs": certs.ca, "certfile": certs.client.cert, "keyfile": certs.client.key}
    return {f"ssl_{name}": shutil.copy(path, tmp_path / name) for name, path in sources.items()}


def tls_of(**keywords):
    return one({"ssl": True, **keywords}).tls


def refreshed(tls):
    tls.shared.refresh()
    return tls.context


def authorities(context):
    return context.get_ca_certs(binary_form=True)


def test_unchanged_files_are_loaded_once(files):
    with mock.patch("ssl.create_default_context", wraps=ssl.create_default_context) as build:
        assert refreshed(tls_of(**files)) is refreshed(tls_of(**files, host="other.example"))
    assert build.call_count == 1


def test_a_new_client_gets_the_current_files(files, certs):
    assert authorities(tls_of(**files).context) == [certs.ca_der]
    shutil.copy(certs.other_ca, files["ssl_ca_certs"])
    assert certs.ca_der not in authorities(tls_of(**files).context)
    os.remove(files["ssl_ca_certs"])
    assert "ssl_ca_certs cannot be read" in refused([{"ssl": True, **files}])


def test_a_change_is_detected_despite_equal_timestamps(files, certs):
    status = os.stat(files["ssl_ca_certs"])
    with mock.patch("os.stat", return_value=status):
        tls = tls_of(**files)
        files["ssl_ca_certs"].write_bytes(Path(certs.other_ca).read_bytes())
        assert certs.ca_der not in authorities(refreshed(tls))


def test_the_system_bundle_is_reloaded(certs):
    tls = tls_of()
    shutil.copy(certs.ca, os.environ["SSL_CERT_FILE"])
    assert authorities(refreshed(tls)) == [certs.ca_der]


def test_a_rewritten_file_in_the_ca_directory_is_detected(certs, tmp_path):
    folder = shutil.copytree(certs.ca_folder, tmp_path / "authorities")
    tls = tls_of(ssl_ca_path=folder)
    before = refreshed(tls)
    next(folder.iterdir()).write_text(certs.ca_pem * 2)
    assert refreshed(tls) is not before


@pytest.mark.parametrize("option", ["ssl_ca_certs", "ssl_certfile", "ssl_keyfile"])
@pytest.mark.parametrize("size", [None, 0, 100], ids=["missing", "empty", "partial"])
def test_an_unusable_tls_file_keeps_the_previous_context_and_warns_once(
    files, option, size, caplog
):
    tls = tls_of(**files)
    before, path = tls.context, Path(files[option])
    content = path.read_bytes()
    path.unlink()
    if size is not None:
        path.write_bytes(content[:size])
    with mock.patch("ssl.create_default_context", wraps=ssl.create_default_context) as build:
        assert refreshed(tls) is refreshed(tls) is before
    assert build.call_count == 1
    (message,) = caplog.messages
    assert option in message
    path.write_bytes(content)
    assert refreshed(tls) is not before


def test_a_failed_reload_keeps_the_old_context_and_is_retried(files, certs, monkeypatch):
    monkeypatch.setattr(tls_context, "_RETRY_S", 0)
    tls = tls_of(**files)
    shutil.copy(certs.other_ca, files["ssl_ca_certs"])
    with mock.patch("ssl.create_default_context", side_effect=OSError(24, "Too many open files")):
        assert authorities(refreshed(tls)) == [certs.ca_der]
    assert certs.ca_der not in authorities(refreshed(tls))


def test_a_key_file_replaced_during_loading_is_loaded_again_without_an_error(files, certs):
    shutil.copy(certs.server.cert, files["ssl_certfile"])
    load = ssl.SSLContext.load_cert_chain
    calls = []

    def load_then_swap(*args):
        calls.append(args)
        try:
            load(*args)
        finally:
            if len(calls) == 1:
                shutil.copy(certs.server.key, files["ssl_keyfile"])

    with mock.patch.object(ssl.SSLContext, "load_cert_chain", load_then_swap):
        assert tls_of(**files).context is calls[1][0]


def test_a_relative_path_survives_chdir(files, certs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tls = tls_of(ssl_ca_certs="ca_certs")
    monkeypatch.chdir("/")
    assert "cannot be read" in refused([{"ssl": True, "ssl_ca_certs": "ca_certs"}])
    shutil.copy(certs.other_ca, files["ssl_ca_certs"])
    assert certs.ca_der not in authorities(refreshed(tls))


def test_a_context_evicted_from_the_cache_still_reloads_changed_files(files, certs):
    tls = tls_of(**files)
    for number in range(tls_context.MAX_CONTEXTS):
        tls_of(ssl_password=str(number))
    assert tls_of(**files).shared is not tls.shared
    shutil.copy(certs.other_ca, files["ssl_ca_certs"])
    assert certs.ca_der not in authorities(refreshed(tls))


def test_concurrent_connections_build_one_context(files, certs):
    tls = tls_of(**files)
    shutil.copy(certs.other_ca, files["ssl_ca_certs"])
    with ThreadPoolExecutor(8) as pool:
        (context,) = set(pool.map(refreshed, [tls] * 32))
    assert certs.ca_der not in authorities(context)


@pytest.mark.extra
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_forked_while_a_context_is_being_built_can_build_its_own(files, monkeypatch):
    entered, finish = threading.Event(), threading.Event()
    create = ssl.create_default_context

    def hang_once():
        if not entered.is_set():
            entered.set()
            finish.wait(30)
        return create()

    monkeypatch.setattr(ssl, "create_default_context", hang_once)
    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(tls_of, **files)
        assert entered.wait(30)
        try:
            in_child(lambda: tls_of(**files))
        finally:
            finish.set()
        assert building.result().context is tls_of(**files).context


@pytest.mark.linux("/dev/fd")
def test_different_ca_certificates_from_the_same_pipe_path_get_different_contexts(certs):
    found, paths = [], set()
    for authority in certs.ca, certs.other_ca:
        read, write = os.pipe()
        with open(write, "wb") as pipe:
            pipe.write(Path(authority).read_bytes())
        with open(read, "rb"):
            paths.add(f"/dev/fd/{read}")
            found.append(authorities(tls_of(ssl_ca_certs=f"/dev/fd/{read}").context))
    assert len(paths) == 1
    assert found[0] != found[1]
