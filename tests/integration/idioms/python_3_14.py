"""Uses the library in the idioms of CPython 3.14. The argument is a server's URL.

Its annotations have no quotes, and name what is defined later, or only for type checkers.
"""

import annotationlib
import asyncio
import functools
import subprocess
import sys
from typing import TYPE_CHECKING

import redis

import redlock_fast
import redlock_fast.asyncio
from redlock_fast.compat import pottery, redis_lock

if TYPE_CHECKING:
    from decimal import Decimal

url = sys.argv[1]
server = redis.Redis.from_url(url)
client = redlock_fast.Redlock(url)
evaluated = []
type Receipt[T] = tuple[T, list[bytes]]


def noted():
    """An annotation that records its evaluation."""
    evaluated.append(True)


def order_name(order: int, amount: Decimal | noted() = 0) -> str:
    return f"order:{order}"


def held():
    return sorted(server.keys("*order*"))


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def charge[T](order: T, amount: Decimal | noted() = 0, *, to: Account = None) -> Receipt[T]:
    return order, held()


class Account:
    def merge(self, order: int, other: Account | noted() = None) -> Receipt[int]:
        return order, held()

    __call__ = merge

    @classmethod
    def open(cls, order: int, like: Account | noted() = None) -> Receipt[int]:
        return order, held()


class Invoice:
    def __new__(cls, order: int, amount: Decimal | noted() = 0) -> Receipt[int]:
        return order, held()


def raises(kind, text, call):
    try:
        call()
    except kind as error:
        return text in str(error)
    return False


def every_decorator_takes_every_kind_of_callable():
    decorators = [
        (client.lock("orders"), b"orders"),
        (client.lock("{orders}"), b"{orders}"),
        (client.lock(order_name), b"order:17"),
        (client.lock(lambda order: f"order:{order}", reentrant=True), b"order:17"),
        (client.try_lock(functools.partial(order_name, amount=1)), b"order:17"),
        (client.semaphore(logged(order_name), 1), b"order:17:permit:0"),
        (client.read_lock(order_name), b"order:17"),
        (client.write_lock(order_name), b"order:17"),
        (client.lock_all(lambda order: [f"order:{order}"]), b"order:17"),
        (pottery.synchronize(key="orders", masters={server}), b"redlock:orders"),
    ]
    functions = charge, logged(charge), functools.cache(charge), functools.partial(charge, to=None)
    for decorator, key in decorators:
        for function in *functions, Account(), Account().merge, Account.open, Invoice:
            functions[2].cache_clear()
            order, keys = decorator(function)(17)
            assert order == 17, function
            assert key in keys, (key, function)


def a_method_may_name_its_own_class():
    class Cart:
        @client.lock(order_name)
        def merge(self, order: int, other: Cart | noted()) -> Cart:
            return held()

    assert b"order:17" in Cart().merge(17, Cart())


async def coroutines_may_be_decorated():
    async with redlock_fast.asyncio.Redlock(url) as own:

        @own.lock(order_name)
        async def ship(order: int, amount: Decimal | noted() = 0) -> Receipt[int]:
            return order, held()

        async with asyncio.TaskGroup() as group:
            tasks = {order: group.create_task(ship(order), eager_start=True) for order in range(3)}
    assert all(b"order:%d" % order in task.result()[1] for order, task in tasks.items())


def mistakes_are_still_noticed():
    def cancel(order: Decimal | noted()) -> None: ...

    class Shop:
        def close(self, other: Shop | noted()) -> None: ...

    for function in cancel, logged(cancel), Shop.close, Shop().close:
        assert raises(TypeError, "needs the lock's name", functools.partial(client.lock, function))
    assert raises(TypeError, "does not take", lambda: client.lock(lambda user: user)(charge))
    assert raises(ValueError, "not filled in", lambda: client.lock("order:{order}")(charge))
    assert raises(TypeError, "Template", lambda: client.acquire(t"order:{17}", 10_000))


def a_drop_in_may_be_subclassed():
    class OrderLock(redis_lock.Lock):
        owner: Decimal | noted()

        def acquire(self, *args: Decimal | noted()) -> bool:
            return super().acquire(*args)

    with OrderLock(server, "order:17", timeout=10):
        assert b"order:17" in held()


def the_migration_check_reads_this_file():
    try:
        command = [sys.executable, "-m", "redlock_fast.compat", "check", __file__]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError, ValueError:
        done = None
    assert done.returncode == 0, done


with client, server:
    every_decorator_takes_every_kind_of_callable()
    a_method_may_name_its_own_class()
    asyncio.run(coroutines_may_be_decorated())
    mistakes_are_still_noticed()
    a_drop_in_may_be_subclassed()
    the_migration_check_reads_this_file()
    assert not evaluated
    # Frameworks still find the annotations.
    locked = client.lock(order_name)(charge)
    texts = annotationlib.get_annotations(locked, format=annotationlib.Format.STRING)
    assert texts["to"] == "Account"
