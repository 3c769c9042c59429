"""A drop-in that is given a client of the main API says what to pass instead."""

from functools import partial

import pytest

import redlock_fast
import redlock_fast.asyncio
from redlock_fast.compat import python_redis_lock, redis_lock, redis_lock_asyncio


@pytest.mark.parametrize("client_type", [redlock_fast.Redlock, redlock_fast.asyncio.Redlock])
@pytest.mark.parametrize(
    "lock_type",
    [
        redis_lock.Lock,
        redis_lock_asyncio.Lock,
        python_redis_lock.Lock,
        partial(python_redis_lock.Lock, strict=False),
    ],
)
def test_the_constructor_raises_a_type_error(make_local_masters, client_type, lock_type):
    client = client_type(make_local_masters(1).urls)
    with pytest.raises(TypeError, match=r"not a Redlock: pass redis\.Redis"):
        lock_type(client, "res")
