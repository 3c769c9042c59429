"""No option of a lock is lost when its `Request` is copied or reused.

The options are read from the class and the public signatures, so these tests cover a new one too.
"""

from inspect import isgetsetdescriptor, signature

import pytest
from support.helpers import HOUR

from redlock_fast import Redlock
from redlock_fast._locking.request import PERMIT, READER, Request, Settings
from redlock_fast._protocol.round.rules import FOREVER

FIELDS = [name for name, member in vars(Request).items() if isgetsetdescriptor(member)]
# Arguments of `Redlock.lock` that its block keeps, and that the acquisition does not need.
OF_THE_BLOCK = {"self", "resource", "on_lost", "reentrant"}
OPTIONS = [name for name in signature(Redlock.lock).parameters if name not in OF_THE_BLOCK]
# For each option, a valid value that is not its default.
OTHER = {"ttl": HOUR, "wait": 1, "renew": False, "max_hold": HOUR, "fence": True, "fair": True}


def fields_of(request):
    return {name: getattr(request, name) for name in FIELDS}


@pytest.fixture
def unusual():
    """A request in which no field has its default, or the value of zeroed memory."""
    objects = {"kind": READER, "settings": Settings(1, 1, 0, list, float)}
    usual = fields_of(Request(1))
    values = {name: 7 + i for i, name in enumerate(FIELDS)}
    values |= {name: True for name, value in usual.items() if value is False}
    request = Request(**values | objects)
    assert not fields_of(request).items() & usual.items()
    return request


def test_a_copy_has_every_field(unusual):
    assert fields_of(unusual.copy()) == fields_of(unusual)


def test_a_variant_differs_only_in_what_it_names(unusual):
    fields = fields_of(unusual)
    assert fields_of(unusual.of_kind(PERMIT)) == fields | {"kind": PERMIT}
    of_member = fields | {"renew": False, "max_hold_ns": FOREVER, "fair": False}
    assert fields_of(unusual.for_member()) == of_member


@pytest.mark.parametrize("option", OPTIONS)
def test_a_call_with_another_value_of_an_option_does_not_reuse_the_last_request(option):
    """If this fails for a new option, add it to `Request.matches` and `BaseClient._request`."""
    assert option in OTHER, "add a value for this new option"
    with Redlock("redis://127.0.0.1:1", quarantine=True, max_ttl=HOUR) as client:
        first = client.lock("job")._request
        assert client.lock("job")._request is first
        second = client.lock("job", **{option: OTHER[option]})._request
        assert fields_of(second) != fields_of(first)
