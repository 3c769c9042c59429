"""TLS

One thread and five servers. The C client shows what encryption alone costs.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import trustme

from bench.harness.clients import RedlockFast
from bench.harness.compare import TEXTBOOK, interleave
from bench.harness.floor import build_floor, run_floor
from bench.harness.section import Effort, Figure, Item, Unavailable
from bench.harness.servers import server_version
from redlock_fast.testing import LocalMasters, find_server

ORDER = 100


def certificate(folder: Path) -> tuple[str, str, str]:
    """Files of an authority, of a certificate for 127.0.0.1, and of its key."""
    authority = trustme.CA()
    server = authority.issue_cert("127.0.0.1")
    files = [folder / name for name in ("ca.pem", "cert.pem", "key.pem")]
    authority.cert_pem.write_to_path(str(files[0]))
    files[1].write_bytes(b"".join(blob.bytes() for blob in server.cert_chain_pems))
    server.private_key_pem.write_to_path(str(files[2]))
    return str(files[0]), str(files[1]), str(files[2])


def open_tls_ports(masters: LocalMasters) -> list[int]:
    """A second port of each master, for TLS."""
    ports = []
    for master in masters:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        assert master.command("CONFIG", "SET", "tls-port", port) == b"OK"
        ports.append(port)
    return ports


def tls_server() -> str:
    """The usual server if it was built with TLS, or else the Redis of `make test-servers`."""
    # Asking would not work: Valkey without TLS lists `tls-port`, and exits when it is set.
    if b"SSL_CTX_new" in Path(server := find_server()).read_bytes():
        return server
    fetch = Path(__file__).parents[2] / "tests/tools/servers/run.py"
    try:
        output = subprocess.check_output([sys.executable, fetch, "--path", "redis-7.0"], text=True)
    except subprocess.CalledProcessError as error:
        raise Unavailable("no server with TLS was found; name one in `REDLOCK_SERVER`") from error
    return output.splitlines()[-1]


def run(effort: Effort) -> Iterator[Item]:
    server = tls_server()
    with tempfile.TemporaryDirectory() as folder:
        ca, cert, key = certificate(Path(folder))
        files = ["--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", ca]
        with LocalMasters(5, server=server, args=[*files, "--tls-auth-clients", "no"]) as servers:
            version = server_version(servers[0])
            urls = [
                f"rediss://127.0.0.1:{port}?ssl_ca_certs={ca}" for port in open_tls_ports(servers)
            ]
            with (
                closing(RedlockFast(servers.urls, **effort.options)) as plain,
                closing(RedlockFast(urls, **effort.options)) as secure,
            ):
                runs = {plain.name: plain.run, f"{plain.name}, TLS": secure.run}
                with suppress(subprocess.CalledProcessError):  # without OpenSSL's headers
                    build_floor(True)
                    runs[TEXTBOOK] = partial(run_floor, servers.urls)
                    runs[f"{TEXTBOOK}, TLS"] = partial(run_floor, urls, over_tls=True)
                found = interleave(runs, effort.brief)
    for name in runs:
        found.expect_success(name)
    for name in list(runs)[::2]:
        ratio = found.ratio(f"{name}, TLS", name, "p50_us")
        yield Figure(f"{name} on {version}: latency with TLS / without", ratio)
