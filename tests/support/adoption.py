"""Runs an adoption by itself. In an outage, `adopted_lock` already fails at its second lock."""

from redlock_fast._locking.request import Request
from redlock_fast._locking.transfer import adopt


def adopt_after_second_lock(client, name, token, ttl_ms):
    """Run the plan that `adopted_lock` runs once it has its second lock; await it with asyncio."""
    session, request = client._session_now(), Request(ttl_ms, 0)
    plan = adopt(session, request, name, name.encode(), token.encode(), is_claimed=True)
    return client._driver.drive(plan)
