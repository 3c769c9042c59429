"""URLs and client objects that name a Sentinel set or a Cluster."""

import inspect

import pytest
import redis

from redlock_fast import ConfigurationError
from redlock_fast._config.masters import Secret, parse_masters


def test_a_sentinel_url_is_parsed_into_seeds_service_credentials_and_db():
    (master,) = parse_masters(
        "rediss+sentinel://app:p,w@a,[::1]:7,A:26379/my%40locks/3?sentinel_password=%FF"
    )
    assert master.address == "sentinel:a:26379,[::1]:7/my@locks"
    assert (master.username, master.password, master.db) == ("app", Secret(b"p,w"), 3)
    assert [(s.username, s.password, s.db) for s in master.seeds] == [
        (None, Secret(b"\xff"), 0)
    ] * 2
    assert [seed.tls.server_hostname for seed in master.seeds] == ["a", "::1"]


def test_sentinels_do_not_get_the_password_of_the_data_servers():
    (master,) = parse_masters("valkeys+sentinel://a/locks?password=p&sentinel_ssl=false")
    assert master.tls is not None
    assert (master.seeds[0].password, master.seeds[0].tls) == (None, None)


def test_a_cluster_url_is_parsed_into_seeds_that_share_the_password():
    (master,) = parse_masters("valkey+cluster://:p@a,b:7000/0")
    assert (master.address, master.sharded) == ("cluster:a:6379,b:7000", True)
    assert {seed.password for seed in master.seeds} == {Secret(b"p")}


def test_the_settings_of_a_sentinel_object_are_copied():
    manager = redis.Sentinel([("a", 1)], min_other_sentinels=2)
    (master,) = parse_masters(manager.master_for("locks", ssl=True))
    assert master.min_sentinels == 3
    assert master.tls is not None


@pytest.mark.skipif(
    "force_master_ip" not in inspect.signature(redis.Sentinel).parameters,
    reason="this redis-py has no force_master_ip",
)
def test_force_master_ip_of_a_sentinel_object_replaces_the_announced_host():
    (master,) = parse_masters(redis.Sentinel([("a", 1)], force_master_ip="b").master_for("locks"))
    assert master.remap(("c", 5)) == ("b", 5)


def test_services_of_the_same_sentinels_are_separate_masters():
    assert len(parse_masters(["redis+sentinel://a/one", "redis+sentinel://a/two"])) == 2


@pytest.mark.parametrize(
    ("masters", "words"),
    [
        ("redis+sentinel://a,b", "/service"),
        ("sentinel://a;sentinel://b", r"redis\+sentinel://"),
        ("redis+sentinel://a/my%0Alocks", "service name"),
        ("redis+sentinel://a/locks/x", "database"),
        ("redis+cluster://a,,b", "host is missing"),
        ("redis+cluster://", "host is missing"),
        ("redis+cluster://a?sentinel_password=p", "unknown option"),
        (["redis+cluster://a,b", "redis+cluster://c,b"], "one vote"),
        (["redis+cluster://a,b", "redis://b"], "one vote"),
        (["redis+sentinel://a,b/locks/1", "redis+sentinel://b/locks/2"], "one vote"),
    ],
)
def test_an_invalid_sentinel_or_cluster_url_raises_configuration_error(masters, words):
    with pytest.raises(ConfigurationError, match=words):
        parse_masters(masters)


def test_a_cluster_url_may_name_a_database():
    assert parse_masters("redis+cluster://h:1/2")[0].db == 2
