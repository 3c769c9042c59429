"""The route of a release, for every combination of the facts that decide it."""

from itertools import product

import pytest

from redlock_fast.compat.redis_lock._release_route import ReleaseRoute, choose_route
from redlock_fast.compat.redis_lock._state import HeldState

# The facts are: the token may be reused, the key may have moved, the user's client must delete.
# Only a bare token is SET_DIRECTLY, and that may always be reused. So "-" cannot occur.
TABLE = """
    reused  moved   must    LIVE            SET_DIRECTLY  RELEASED          TOKEN_ONLY
    no      no      no      FAST            -             REPEAT            BY_TOKEN
    no      yes     no      FAST_THEN_USER  -             REPEAT_THEN_USER  BY_TOKEN_THEN_USER
    no      no      yes     USER_OR_FAST    -             USER_OR_FAST      USER_OR_FAST
    no      yes     yes     USER_THEN_FAST  -             USER_THEN_FAST    USER_THEN_FAST
    yes     no      no      FAST_CONFIRMED  AS_SET        REPEAT            BY_TOKEN
    yes     yes     no      USER_ONLY       USER_ONLY     USER_ONLY         USER_ONLY
    yes     no      yes     USER_ONLY       USER_ONLY     USER_ONLY         USER_ONLY
    yes     yes     yes     USER_ONLY       USER_ONLY     USER_ONLY         USER_ONLY
"""
HEADINGS, *ROWS = (line.split() for line in TABLE.strip().splitlines())
ROUTES = {
    (HeldState[state], *(word == "yes" for word in row[:3])): route
    for row in ROWS
    for state, route in zip(HEADINGS[3:], row[3:], strict=True)
}


@pytest.mark.parametrize("facts", [facts for facts in ROUTES if ROUTES[facts] != "-"], ids=str)
def test_a_release_takes_the_route_in_the_table(facts):
    assert choose_route(*facts).name == ROUTES[facts]


def test_the_table_has_every_combination_and_every_route():
    assert set(ROUTES) == set(product(HeldState, *[(False, True)] * 3))
    assert set(ROUTES.values()) - {"-"} == set(ReleaseRoute.__members__)
