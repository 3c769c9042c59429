"""Texts with several URLs, and URLs whose password was not percent-encoded."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.world import QUICK

from redlock_fast import ConfigurationError
from redlock_fast._config.masters import parse_masters
from redlock_fast._config.urls import split_masters

URLS = st.sampled_from(
    [
        "redis://a",
        "redis://b:7001/2",
        "redis://:p,q@c",
        "redis://user:p, q@d:1",
        "redis://e?password=p,q",
        "valkey://f/0?client_name=web",
        "redis://[::1]:7001?decode_responses=true",
        "unix:///run/a.sock",
        "unix:///run/b.sock?password=p",
        "redis+sentinel://:p,q@a,b:26380,[::1]/locks",
        "redis+cluster://a:1,b:2",
    ]
)


@settings(QUICK, max_examples=100)
@given(st.lists(URLS, max_size=4), st.sampled_from([",", ", ", " ", "\n", " ,\t", ",,"]))
def test_a_list_is_split_into_its_urls(urls, separator):
    assert split_masters(f" {separator.join(urls)}\n") == urls


def test_splitting_drops_only_separators():
    assert split_masters(",redis://a b:1,rdis://c,") == ["redis://a", "b:1", "rdis://c"]
    assert split_masters("redis://a?password=p,") == ["redis://a?password=p,"]


@settings(QUICK, max_examples=100)
@given(st.lists(URLS, min_size=2, max_size=3), st.sampled_from([",", ", ", " ", ";", "", '","']))
def test_a_string_of_several_urls_as_one_master_raises_configuration_error(urls, separator):
    with pytest.raises(ConfigurationError):
        parse_masters(separator.join(urls))


PIECES = ["tulip", "Zq81", "4711", "retry=", *"?&=/#@:,% [];+"]
TEMPLATES = [
    "redis://:{}@127.0.0.1:7001",
    "redis://user:{}@name.example/0?client_name=web",
    "redis://127.0.0.1?password={}",
    "redis://127.0.0.1?passwd={}",
    "unix:///run/a.sock?password={}&db=1",
    "redis+sentinel://:{}@a,b/locks",
    "redis+sentinel://a,b/locks?sentinel_password={}",
    "redis+cluster://user:{}@a,b",
]


@pytest.mark.extra
@settings(QUICK, max_examples=500)
@given(st.sampled_from(TEMPLATES), st.lists(st.sampled_from(PIECES), max_size=6).map("".join))
@example(TEMPLATES[0], "k?tulip=")
@example(TEMPLATES[0], "4711?retry=")
@example(TEMPLATES[0], "k@tulip?retry=")
@example(TEMPLATES[2], "k&tulip")
@example(TEMPLATES[5], "k@tulip/Zq81")
def test_no_part_of_an_unescaped_url_password_appears_in_a_repr_or_error(template, password):
    try:
        shown = repr(parse_masters(template.format(password)))
    except ConfigurationError as error:
        shown = str(error)
    assert not any(piece in shown.lower() for piece in ("tulip", "zq81", "4711"))
