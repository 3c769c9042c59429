"""Records after the handshake: their secrecy and integrity, alerts, and changes of keys."""

import ssl
import time

import pytest
from support import openssl
from support.helpers import HOUR, are_clean, eventually, pair, state_of, values_of

from redlock_fast import NoQuorum

TLS12, TLS13 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
VERSIONS = pytest.mark.parametrize("version", [TLS12, TLS13], ids=["1.2", "1.3"])
NATIVE = pytest.mark.tls_path("native")


@pytest.fixture
def master(make_local_masters):
    return make_local_masters(1)[0]


def flip_last_bit(data):
    return data[:-1] + bytes([data[-1] ^ 1])


def failure_of(api, client):
    with pytest.raises(NoQuorum) as caught:
        api.call(client.acquire, "res", HOUR, wait=0)
    return str(caught.value)


def request_new_keys(net, front, context=None):
    async def request():
        if context:
            front.latest.tls.context = context
        openssl.request_new_keys(front.latest.tls)
        await front.latest.flush()

    net.call(request())


@VERSIONS
def test_a_relay_sees_only_encrypted_records(
    api, master, make_tls_front, make_proxy, certs, version
):
    relay, seen = make_proxy(make_tls_front(master, version=version)), bytearray()
    relay.up.change = lambda data: seen.extend(data) or data
    lock = api.call(api.client([certs.url(relay.port)]).acquire, "secret name", HOUR)
    token = lock.token.encode()
    assert api.call(lock.release)
    assert not [word for word in (b"secret name", token, b"CLIENT", b"redis.call") if word in seen]
    at = 0
    while at < len(seen):
        assert seen[at] in (20, 22, 23)  # ChangeCipherSpec, handshake or application data
        at += 5 + int.from_bytes(seen[at + 3 : at + 5])
    assert at == len(seen)


@VERSIONS
@pytest.mark.parametrize(
    ("way", "cause"),
    [
        # "[SSL]" comes from an `ssl` that is too old to have a name for the error.
        (
            "down",
            r"TLS failed: (decryption failed or bad record mac|(\[SSL] )?record layer failure)",
        ),
        ("up", "the server ended TLS: sslv3 alert bad record mac"),
    ],
)
def test_an_altered_record_ends_the_connection_and_grants_nothing(
    api, master, make_tls_front, make_proxy, certs, version, way, cause
):
    relay = make_proxy(make_tls_front(master, version=version))
    client = api.client([certs.url(relay.port)])
    getattr(relay, way).change = flip_last_bit
    relay.refusing = True
    with pytest.raises(NoQuorum, match=cause):
        api.call(client.acquire, "res", HOUR, wait=0)
    eventually(lambda: relay.open == 0)


@pytest.mark.parametrize(
    ("identity", "cause"),
    [
        ("other", "IP address mismatch, certificate is not valid for '127.0.0.1'"),
        ("stranger", "unable to get local issuer certificate; name its CA with ssl_ca_certs"),
    ],
)
def test_a_wrong_certificate_is_refused_with_its_cause(
    api, master, make_tls_front, certs, identity, cause
):
    client = api.client([make_tls_front(master, identity=getattr(certs, identity))], connect=False)
    text = failure_of(api, client)
    assert text.startswith("cannot acquire lock 'res': the certificate was not accepted: ")
    assert f"the server's certificate was refused: {cause}" in text


@pytest.mark.parametrize(
    ("version", "alert"),
    [(TLS12, "sslv3 alert handshake failure"), (TLS13, "tlsv13 alert certificate required")],
)
def test_a_missing_client_certificate_is_reported_with_the_servers_alert(
    api, master, make_tls_front, version, alert
):
    client = api.client([make_tls_front(master, client_certs=True, version=version)], connect=False)
    assert f"the server ended TLS: {alert}" in failure_of(api, client)


@pytest.mark.parametrize(
    ("identity", "reason"),
    [
        (None, "the server requires a client certificate"),
        ("stranger", "the client certificate was not accepted"),
        ("expired", "the client certificate was not accepted"),
    ],
)
def test_an_error_leads_with_the_client_certificate(
    api, master, make_tls_front, certs, identity, reason
):
    front = make_tls_front(master, client_certs=True, version=TLS13)
    own = identity and getattr(certs, identity)
    options = {"ssl_certfile": own.cert, "ssl_keyfile": own.key} if own else {}
    client = api.client([certs.url(front.port, **options)], connect=False)
    assert failure_of(api, client).startswith(f"cannot acquire lock 'res': {reason}: ")


def test_megabytes_of_commands_arrive_whole(api, master, make_tls_front):
    client = api.client([make_tls_front(master)])
    names = [f"{i:03}" * 10_000 for i in range(100)]
    locks = api.call(client.acquire_many, names, HOUR)
    assert master.command("EXISTS", *names) == len(names)
    assert all(api.call(client.release_many, locks))
    eventually(lambda: are_clean([master]))


@NATIVE
@VERSIONS
def test_a_connection_outlasts_changes_of_its_keys(api, net, master, make_tls_front, version):
    front = make_tls_front(master, version=version)
    client = api.client([front])
    # The client reads a connection that has been idle for 5 ms before it writes. So after a pause
    # it first sees the request for new keys, and its write must wait for the renegotiation.
    for pause_s in (0, 0.02, 0, 0.02):
        request_new_keys(net, front)
        time.sleep(pause_s)
        lock = api.call(client.acquire, "res", HOUR, wait=0)
        assert api.call(lock.release)
        assert not api.call(client.locked, "res")
        assert not openssl.is_renegotiating(front.latest.tls)
    assert front.handshakes == 1


@pytest.mark.extra
@NATIVE
@pytest.mark.parametrize("identity", ["other", "stranger"])
def test_a_renegotiation_with_a_wrong_certificate_gets_no_command(
    net, master, make_tls_front, make_client, certs, identity
):
    front = make_tls_front(master, version=TLS12)
    client = make_client([front])
    front.refusing = True
    request_new_keys(net, front, certs.server_context(getattr(certs, identity)))
    # After 5 ms of idleness the client reads its socket before it sends. Sleep for longer, so that
    # it sees the server's request for new TLS keys before it sends the SET.
    time.sleep(0.02)
    with pytest.raises(NoQuorum, match="certificate verify failed"):
        client.acquire("res", HOUR)
    assert values_of([master], "res") == [None]


@NATIVE
def test_half_a_record_behind_the_handshake_is_completed_later(
    api, net, master, make_tls_front, monkeypatch
):
    front = make_tls_front(master, version=TLS12)
    # Keep the server's last handshake message unsent, so that the function below can send it in one
    # write with an incomplete record.
    front.hold_tickets = True
    receive = front._receive

    async def receive_and_send_half_a_record(reader, writer):
        ends = await receive(reader, writer)
        openssl.request_new_keys(front.latest.tls)
        records = front.latest._outgoing
        writer.write(records.read(records.pending - 10))
        front.latest._incoming.write(await reader.read(2**16))
        front.hold_tickets = False
        return ends

    monkeypatch.setattr(front, "_receive", receive_and_send_half_a_record)
    assert api.call(api.client([front]).acquire, "res", HOUR, wait=0)
    assert not openssl.is_renegotiating(front.latest.tls)
    assert front.handshakes == 1


@NATIVE
def test_another_users_openssl_error_does_not_end_the_connection(
    master, make_tls_front, make_client, net
):
    front = make_tls_front(master)
    client = make_client([front])

    async def send_part_of_a_record():
        openssl.request_new_keys(front.latest.tls)
        front.latest._writer.write(front.latest._outgoing.read(3))

    pair(client)
    net.call(send_part_of_a_record())
    # After 5 ms of idleness the client reads its socket before it sends. The partial record yields
    # no data, so OpenSSL consults the thread's error queue for the reason. The unrelated error that
    # `leave_an_error` puts there must not be taken for a failure of this connection.
    time.sleep(0.02)
    openssl.leave_an_error()
    pair(client)
    assert state_of(client, 0)["errors"] == {}


@NATIVE
def test_a_failed_record_leaves_no_openssl_error_to_other_users(
    master, make_tls_front, make_proxy, make_client, certs
):
    relay = make_proxy(make_tls_front(master))
    client = make_client([certs.url(relay.port)])
    relay.down.change = flip_last_bit
    with pytest.raises(NoQuorum):
        client.locked("res")
    assert not openssl.has_errors()
