"""Settings are trimmed of the spaces and quotes that `.env` files, secrets and web pages add."""

import shutil

import pytest
import redis
from support.settings import one, refused

from redlock_fast import ConfigurationError, compat
from redlock_fast.compat import aioredlock, pottery, redlock, redlock_py

FORMS = ["{} ", " {}", "\t{}\r\n", "\ufeff{}", "{}\xa0", "{}\u200b", '"{}"', " ' {} ' ", "“{}”"]
URLS = [
    "redis://127.0.0.1",
    "redis://user:pass@name.example:7000/2",
    "redis://[::1]:7000?client_name=web",
    "rediss://name.example?ssl_check_hostname=false",
    "unix:///run/redis.sock",
    "redis+cluster://a.example:1,b.example:2",
    "redis+sentinel://a.example,b.example/service",
]
each_form = pytest.mark.parametrize("form", FORMS, ids=ascii)


@each_form
def test_spaces_and_quotes_around_a_url_are_removed(form):
    for url in URLS:
        assert one(form.format(url)) == one(url)


@each_form
def test_spaces_and_quotes_around_dict_values_are_removed(form, certs):
    tls = {"ssl": "true", "ssl_ca_certs": certs.ca, "ssl_check_hostname": "false"}
    for keywords in (
        {"host": "name.example", "port": "7000", "db": "2", "ssl": "false"},
        {"host": "::1", "ssl_cert_reqs": "required", **tls},
        {"unix_socket_path": "/run/redis.sock"},
    ):
        assert one({name: form.format(value) for name, value in keywords.items()}) == one(keywords)
    assert one(redis.Redis(host=form.format("name.example"))).host == "name.example"


def test_parts_of_a_url_are_trimmed(certs):
    assert one("redis+cluster://a.example:1, b.example:2") == one(URLS[5])
    assert one('redis://"name.example":7000').address == "name.example:7000"
    assert one(f'rediss://127.0.0.1:1?ssl_ca_certs="{certs.ca}"') == one(certs.url(1))


def test_credentials_and_existing_paths_are_not_trimmed(certs, tmp_path):
    options = one({"username": " user ", "password": '"pass" '})
    assert (options.username, options.password.reveal()) == (" user ", b'"pass" ')
    assert one("redis://host?password=pass'").password.reveal() == b"pass'"
    assert one(" redis://host?password=pass ").password.reveal() == b"pass "
    for url in "redis://host?password=pass\n", "'redis://host?password=pass' ":
        assert one(url).password.reveal() == b"pass"
    assert one({"ssl": True, "ssl_ca_certs": shutil.copy(certs.ca, f"{tmp_path}/ca ")}).tls


@pytest.mark.parametrize("blank", [" ", '""'])
def test_a_blank_value_disables_neither_tls_nor_the_host_name_check(blank):
    assert one({"ssl": blank, "ssl_check_hostname": blank}).tls.context.check_hostname
    refused([{"host": blank}])
    refused([f"redis://{blank}:7000"])


@pytest.mark.parametrize(
    "master",
    [
        '"redis://:S3cr3t@host',
        "redis://:S3cr3t@host:7000/0'",
        "\"'redis://:S3cr3t@host'\"",
        '"redis://a", "redis://:S3cr3t@b"',
        'redis://:S3cr3t@host:"7000"/0',
        {"host": '"host'},
        {"port": "7000'"},
    ],
)
def test_a_stray_quote_in_a_master_raises_an_error_that_mentions_quotes(master):
    assert "quote" in refused([master], "S3cr3t")


@each_form
def test_drop_ins_trim_what_they_pass_to_redis_py(form):
    url, host = form.format("redis://name.example/2"), form.format("name.example")
    managers = [redlock_py.Redlock([url]), redlock_py.Redlock([{"host": host, "db": 2}])]
    clients = [manager.servers[0] for manager in managers]
    for master in url, {"url": url}, {"host": host, "db": 2}:
        clients += redlock.RedLockFactory([master]).redis_nodes
    for client in clients:
        keywords = client.connection_pool.connection_kwargs
        assert (keywords["host"], keywords["db"]) == ("name.example", 2)
    for master in url, (host, 6379), {"host": host}:
        assert compat.path_of(aioredlock.Aioredlock([master])).fast


@each_form
def test_the_default_url_of_pottery_is_trimmed(form, monkeypatch):
    monkeypatch.setenv("REDIS_URL", form.format("redis://name.example/2"))
    (client,) = pottery.Redlock(key="name").masters
    assert client.connection_pool.connection_kwargs["host"] == "name.example"


@pytest.mark.parametrize(
    "make", [redlock_py.Redlock, redlock.RedLockFactory, aioredlock.Aioredlock]
)
def test_drop_ins_raise_configuration_error_for_a_stray_quote(make):
    for master in '"redis://name.example', {"host": "name.example'"}:
        with pytest.raises(ConfigurationError, match="quote"):
            make([master])
