"""The behavior of hosted Redis services, imitated by proxies in front of real servers."""

import json
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from support.fakes import PASS, RESET
from support.helpers import HOUR, calls_of, eventually, pair, state_of

from redlock_fast import NoQuorum
from redlock_fast.__main__ import main
from redlock_fast._config.masters import parse_masters
from redlock_fast.testing import LocalCluster


@pytest.fixture
def addresses(monkeypatch):
    """The servers that the name `redis.test` resolves to."""
    servers, real = [], socket.getaddrinfo

    def resolve(host, *args, **keywords):
        if host != "redis.test":
            return real(host, *args, **keywords)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", s.port)) for s in servers]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return servers


def test_the_writable_address_of_a_name_is_preferred(masters, addresses, make_client):
    addresses[:] = masters
    for replica in addresses[:2]:
        replica.command("REPLICAOF", "127.0.0.1", masters[2].port)
    pair(make_client(["redis://redis.test"], warm=False))


@pytest.mark.extra
def test_a_dns_change_moves_the_connection_and_no_call_fails(
    masters, addresses, make_client, make_proxy
):
    old, new = make_proxy(masters[0]), make_proxy(masters[0])
    addresses[:] = [old]
    client = make_client(["redis://redis.test"])
    addresses[:] = [new]

    def has_moved(name):
        assert client.acquire(name, HOUR).release()
        return (old.open, new.open) == (0, 1)

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda name: eventually(lambda: has_moved(name), 20), "abcdefgh"))
    assert state_of(client, 0)["errors"] == {}


class Tokens:
    """A credential provider whose credentials change over time, which redis-py calls streaming."""

    user = "first"

    def get_credentials(self):
        return self.user, "token"

    def is_streaming(self):
        return True


@pytest.mark.extra
def test_new_credentials_are_presented_on_the_open_connection(masters, make_client):
    server, tokens = masters[0], Tokens()
    for user in "first", "second":
        server.command("ACL", "SETUSER", user, "on", ">token", "~*", "+@all")
    client = make_client([{"port": server.port, "credential_provider": tokens}])
    tokens.user = "unknown"  # a refused AUTH leaves the old login in place
    eventually(lambda: pair(client) or calls_of(server)["auth"] > 1, 30)
    tokens.user = "second"
    eventually(lambda: pair(client) or b"user=second" in server.command("CLIENT", "LIST"), 30)
    assert state_of(client, 0)["reconnects"] == 0


@pytest.mark.parametrize("unknown", [["CLIENT"], ["INFO"], ["CLIENT", "INFO"]], ids="+".join)
def test_plain_locks_work_through_a_proxy_that_disconnects_at_unknown_commands(
    masters, make_client, make_proxy, unknown
):
    proxy = make_proxy(masters[0])
    proxy.up.change = lambda data: RESET if any(w.encode() in data for w in unknown) else data
    pair(make_client([proxy], warm=False))
    if "INFO" in unknown:
        with pytest.raises(NoQuorum, match="INFO"):
            make_client([proxy], warm=False, quarantine=True).acquire("res", 1000)


def test_the_handshake_after_one_reset_still_sends_client_and_info(make_fake, make_client):
    fake = make_fake(lambda command, talk: PASS if talk.index else RESET)
    pair(make_client([fake], warm=False), wait=5000)
    assert {b"CLIENT", b"INFO"} <= {command[0] for command in fake.talks[1].received}


def encoded(reply):
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(map(encoded, reply))
    if isinstance(reply, bytes):
        return b"$%d\r\n%s\r\n" % (len(reply), reply)
    return b"$-1\r\n" if reply is None else b":%d\r\n" % reply


@pytest.mark.extra
def test_batches_and_the_list_command_work_through_an_envoy_like_cluster_proxy(
    make_fake, make_client, monkeypatch, capsys
):
    def route(words, _):
        name = words[0]
        if name == b"SCAN":  # concatenate the shards' replies, in varying order
            shards.reverse()
            return encoded([part for node in shards for part in node.command(*words[:-1], 5)])
        if name in (b"CLIENT", b"HELLO"):
            return b"-ERR unknown command\r\n"
        key = words[3] if name.startswith(b"EVAL") else words[-1 if len(words) < 2 else 1]
        try:
            reply = cluster.primary_of(key.decode()).command(*words)
        except redis.ResponseError as error:
            return b"-NOSCRIPT\r\n" if "No matching script" in str(error) else b"-ERR\r\n"
        return b"+OK\r\n" if name == b"SET" and reply else encoded(reply)

    with LocalCluster(2) as cluster:
        shards, names = list(cluster.nodes), [f"order:{i}" for i in range(30)]
        envoy = make_fake(route)
        client = make_client([envoy])
        locks = client.acquire_many(names, HOUR)
        assert sum(len(node.keys()) for node in shards) == len(names)
        arguments = ["list", "--master", envoy.url, "--prefix", "order:", "--json"]
        monkeypatch.setattr(sys, "argv", ["redlock-fast", *arguments])
        assert main() == 0
        assert len(json.loads(capsys.readouterr().out)["locks"]) == len(names)
        assert all(client.release_many(locks))


def test_a_redis_py_client_under_maintenance_is_parsed_with_its_original_host_name():
    theirs = redis.Redis(host="redis.test")
    theirs.connection_pool.connection_kwargs |= {
        "host": "127.0.0.2",
        "orig_host_address": "redis.test",
        "maintenance_notification_hash": 7,
    }
    assert parse_masters(theirs)[0].address == "redis.test:6379"


@pytest.mark.parametrize("scheme", ["rediss", "rediss+cluster"])
@pytest.mark.parametrize(
    ("code", "remedy"), [(85, "ssl_exclude_verify_flags"), (20, "ssl_ca_certs"), (-67843, "")]
)
def test_a_certificate_error_shows_the_verification_message_and_a_remedy(
    masters, make_client, monkeypatch, scheme, code, remedy
):
    def refuse(link, *_):
        """Raise an error without a `reason` attribute, as the truststore package does."""
        error = ssl.SSLCertVerificationError("the verdict")
        error.verify_message, error.verify_code = "the verdict", code
        raise error

    url = f"{scheme}://127.0.0.1:{masters[0].port}"
    monkeypatch.setattr(ssl.SSLObject, "do_handshake", refuse)
    monkeypatch.setattr(ssl.SSLSocket, "do_handshake", refuse)
    with pytest.raises(NoQuorum, match=f"the verdict.*{remedy}"):
        make_client([url], warm=False).acquire("res", HOUR)


@pytest.mark.extra
def test_a_plain_url_of_a_one_shard_cluster_works_except_for_quarantine_and_select(make_client):
    with LocalCluster(1) as cluster:
        (node,) = cluster.nodes
        client = make_client([node])
        assert all(client.release_many(client.acquire_many(list("abcdef"), HOUR)))
        with pytest.raises(NoQuorum, match="quarantine.*cluster mode"):
            make_client([node], quarantine=True).acquire("res", 1000)
        # Redis's error mentions SELECT, and Valkey 9's the DB index.
        with pytest.raises(NoQuorum, match="SELECT|DB index"):
            make_client([f"redis://{node.address}/1"]).acquire("res", 1000)


@pytest.mark.parametrize(
    ("reply", "words"),
    [
        (b"-ERR max requests limit exceeded. Limit: 10, tulip\r\n", "limit exceeded"),
        (b"-ERR DB capacity quota exceeded tulip\r\n", "quota exceeded"),
        ([1.0, PASS], r"master_timeout \(50 ms\)"),
    ],
)
def test_an_error_of_a_hosted_service_is_explained_without_quoting_the_server(
    make_fake, make_client, reply, words
):
    fake = make_fake(lambda command, talk: reply if command[0] == b"SET" else PASS)
    client = make_client([fake], master_timeout=50 if isinstance(reply, list) else 5000)
    with pytest.raises(NoQuorum, match=words) as caught:
        client.acquire("res", HOUR)
    assert "tulip" not in str(caught.value)
