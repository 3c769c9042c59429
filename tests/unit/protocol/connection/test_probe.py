"""The liveness probe, a ClientHello without a usable cipher, carries SNI and gets only an alert."""

import ssl

import pytest

from redlock_fast._protocol.connection.probe import probe_hello

ALERT = 0x15


@pytest.mark.parametrize(
    ("host", "name"), [("cache.example", "cache.example"), ("127.0.0.1", None), ("::1", None)]
)
def test_a_tls_probe_sends_the_server_name_and_gets_only_an_alert(certs, host, name):
    context, names = certs.server_context(), []
    context.sni_callback = lambda _, seen, __: names.append(seen)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    incoming.write(probe_hello(host))
    with pytest.raises(ssl.SSLError, match="NO_SHARED"):
        context.wrap_bio(incoming, outgoing, server_side=True).do_handshake()
    assert names == [name]
    assert outgoing.read()[0] == ALERT
