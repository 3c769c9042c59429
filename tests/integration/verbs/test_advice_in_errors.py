"""Each test provokes a message and follows its advice. The result must be safe."""

import pickle
import re
from datetime import timedelta
from types import SimpleNamespace

import pytest
import redis
from support.helpers import HOUR, occupy

from redlock_fast import ConfigurationError, NoQuorum, ShortTTLWarning


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def test_the_advice_for_a_context_used_as_a_bool_skips_the_work_if_the_lock_is_held(
    make_client, server
):
    client = make_client([server])
    occupy([server], "res")
    with pytest.raises(TypeError) as caught:
        bool(client.try_lock("res"))
    advised = re.findall("`(.*?)`", str(caught.value))
    assert advised == ["with client.try_lock(name) as lock:", "if lock:"]
    with client.try_lock("res") as lock:
        assert not lock


@pytest.mark.parametrize("settings", [{}, {"master_timeout": 1000}], ids=["alone", "with both"])
def test_a_connect_timeout_that_was_meant_as_seconds_is_named_with_its_unit(
    make_client, make_proxy, server, settings
):
    proxy = make_proxy(server)
    proxy.down.delay_ms = 200
    client = make_client([proxy], warm=False, connect_timeout=5, **settings)
    for _ in range(2):  # the second call reports the failure of the first one's connection
        with pytest.raises(NoQuorum, match="connect_timeout=5 is in milliseconds") as caught:
            client.acquire("res", HOUR)
        assert "TLS" not in str(caught.value)
    assert make_client([proxy], warm=False, connect_timeout=5000, **settings).acquire("res", HOUR)


def test_the_advice_in_the_pickling_error_transfers_the_lock_to_one_holder(api, server):
    first = api.call(api.client([server]).acquire, "res", HOUR)
    with pytest.raises(TypeError, match=r"detach\(\).*adopted_lock\(\)"):
        pickle.dumps(first)
    second = api.block(api.client([server]).adopted_lock("res", api.call(first.detach), HOUR))
    assert second.lock.held
    assert not api.call(first.release)
    assert server.command("GET", "res").decode() == api.get(second.lock, "token")
    second.leave()


@pytest.mark.parametrize(
    ("name", "order"),
    [
        ("a:{order}", 17),
        ("a:{order.id}", SimpleNamespace(id=17)),
        ("a:{order[0]}", [17, 18]),
        ("a:{order:x}", 0x17),
    ],
)
def test_the_lambda_advised_for_a_name_with_braces_locks_the_intended_name(
    make_client, server, name, order
):
    def ship(order):
        return server.command("KEYS", "*")

    client = make_client([server])
    with pytest.raises(ValueError, match="not filled in") as caught:
        client.lock(name)(ship)
    filled, fixed = str(caught.value).replace("...", "a:").split("`")[1::2]
    assert client.lock(eval(filled))(ship)(order) == [b"a:17"]
    assert client.lock(eval(fixed))(ship)(order) == [name.encode()]


def test_the_advice_for_reentering_a_semaphore_context_acquires_a_second_permit(
    make_client, server
):
    client = make_client([server])
    context = client.semaphore("res", 2)
    with context:
        with pytest.raises(RuntimeError, match="make one for each with-block"), context:
            pass
        with client.semaphore("res", 2):
            assert server.command("EXISTS", "res:permit:0", "res:permit:1") == 2


def test_the_advice_for_a_write_lock_inside_a_read_lock_acquires_without_deadlock(
    make_client, server
):
    client = make_client([server])
    refused = pytest.raises(RuntimeError, match="in one write_lock")
    with client.read_lock("res"), refused, client.write_lock("res"):
        pass
    with client.write_lock("res") as lock:
        assert server.command("GET", "res").decode() == lock.token


def test_the_advice_for_a_ttl_given_in_seconds_sets_the_intended_expiry(make_client, server):
    client = make_client([server])
    with pytest.warns(ShortTTLWarning) as short:
        client.lock("res", 600)
    with pytest.raises(ValueError, match="write 900_000"):
        client.lock("res", 600_000, max_hold=900)
    for ttl in re.search(r"write (\S+) or (\S+)", str(short[0].message)).groups():
        with client.lock("res", eval(ttl, {"timedelta": timedelta}), max_hold=900_000):
            assert 550_000 < server.command("PTTL", "res") <= 600_000


def test_the_advice_for_a_connection_pool_locks_in_the_database_of_the_pool(api, server):
    pool = redis.ConnectionPool(host="127.0.0.1", port=server.port, db=3)
    with pytest.raises(ConfigurationError, match=r"pass redis.Redis\(connection_pool="):
        api.client([{"connection_pool": pool}])
    assert api.call(api.client([redis.Redis(connection_pool=pool)]).acquire, "res", HOUR)
    assert b"db3:keys=1" in server.command("INFO", "keyspace")


def test_with_time_denied_in_scripts_a_fair_acquire_names_the_cause_and_a_plain_one_works(
    api, make_local_masters
):
    # Scripts may not call SAVE. Renaming it to TIME makes the server deny TIME in scripts.
    renamed = ["--rename-command", "TIME", "CLOCK", "--rename-command", "SAVE", "TIME"]
    client = api.client(make_local_masters(1, args=renamed))
    with pytest.raises(NoQuorum, match="not allowed from scripts, such as TIME"):
        api.call(client.acquire, "res", HOUR, fair=True)
    assert api.call(client.acquire, "res", HOUR)
