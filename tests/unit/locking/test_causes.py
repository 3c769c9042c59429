"""The words with which the message of a `NoQuorum` begins."""

import re
from pathlib import Path

import pytest

from redlock_fast import Report
from redlock_fast._locking.causes import summary

PAGE = Path(__file__).parents[3] / "docs/reference/errors.md"


def summary_of(*failures):
    parts = [failure.partition(" ") for failure in failures]
    return summary([Report("host:1", outcome, cause, None) for outcome, _, cause in parts])


def test_each_documented_failure_has_words_of_its_own():
    table = PAGE.read_text().partition("| `timeout`")[2]
    outcomes = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE))))
    assert {"refused", "CONFIG", "PROTO"} < outcomes
    assert {each for each in outcomes if summary_of(each) == summary_of("UNKNOWN")} == {"ERR"}


def test_the_commonest_failure_comes_first_and_servers_that_replied_are_left_out():
    assert summary_of("granted", "CONFIG WRONGPASS", "timeout", "taken", "suspect") == (
        "the server did not reply in time (2 of 5 servers) and "
        "the login was rejected (1 of 5 servers), so there is no quorum"
    )


def test_without_a_failure_the_replies_were_too_few():
    assert summary_of("unanswered") == "the server did not reply"
    assert summary_of("ours", "unasked") == "too few servers replied, so there is no quorum"


@pytest.mark.parametrize(
    ("failure", "words"),
    [
        ("refused Too many open files", "the connection could not be opened"),
        (
            "unresolved no Sentinel names the primary: Connection refused; a failover is under way",
            "the server could not be found",
        ),
        (
            "unresolved no Sentinel names the primary: Connection refused; AUTH was refused",
            "the login was rejected",
        ),
        (
            "unresolved no node tells the Cluster's slots: no reply in time",
            "the server did not reply in time",
        ),
        ("CONFIG NOPERM no permissions to run the 'auth' command", "permission was denied"),
        ("CONFIG the server ended TLS: sslv3 alert bad record mac", "the TLS connection failed"),
    ],
)
def test_a_failure_is_not_mistaken_for_a_commoner_one(failure, words):
    assert summary_of(failure) == words
