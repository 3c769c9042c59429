"""A client after `close()`: blocks that end later, and `with client:` on it."""

import asyncio
from functools import partial

import pytest
import redis
from support.facades import HANG_S
from support.helpers import HOUR, are_clean, clients_of, eventually, in_child, keys_of

from redlock_fast import ClosedError, Redlock
from redlock_fast import asyncio as aio
from redlock_fast.testing import redirect


@pytest.mark.parametrize("reopened", [False, True])
def test_blocks_of_every_kind_free_their_keys_after_close(api, masters, reopened):
    client = api.client(masters, master_timeout=None, connect_timeout=None, prefix="app:")
    contexts = client.lock("a"), client.lock_all(["b", "c"]), client.semaphore("d", 2)
    contexts += client.read_lock("e"), client.lock("f", reentrant=True)
    blocks = [api.block(context) for context in contexts]
    assert all(block.lock for block in blocks)
    api.close(client)
    life = api.block(client) if reopened else None
    assert life is None or life.lock is client
    for block in blocks:
        block.leave()
    assert sum(map(bool, keys_of(masters))) < 2
    assert client.stats()["released"] == 6
    eventually(lambda: not any(map(clients_of, masters)))


def test_many_blocks_that_end_after_close_share_a_connection(masters):
    async def main():
        async with aio.Redlock(masters[0].url) as client:
            locks = [await client.acquire(f"job{i}", HOUR) for i in range(50)]
        before = connections()
        await asyncio.gather(*(lock.__aexit__(None, None, None) for lock in locks))
        assert (observer.keys(), connections() - before) == ([], 1)

    def connections():
        return observer.info()["total_connections_received"]

    with redis.Redis.from_url(masters[0].url) as observer:
        asyncio.run(main())


def test_entering_a_closed_client_reopens_it_but_its_old_locks_raise_closed_error(api, masters):
    client, spans = api.client(masters), []
    client._set_tracer(lambda context, word, key, *rest: spans.append((word, key)))
    old = api.call(client.acquire, "old", HOUR)
    job = partial(api.within, client.lock("job"), lambda: "done")
    api.close(client)
    for _ in range(2):
        with pytest.raises(ClosedError):
            api.call(job)
        assert api.call(api.within, client, job) == "done"
    assert api.block(client).lock is client
    for verb in client.release, client.extend, client.owned, client.start_renewal, type(old).detach:
        with pytest.raises(ClosedError):
            api.call(verb, old)
    assert api.call(client.acquire, "old", HOUR, wait=0) is None
    assert client.stats()["acquired"] == 3
    assert spans.count(("hold", b"job")) == 2


@pytest.mark.usefixtures("hasty")
def test_overlapping_with_blocks_of_one_client_keep_it_open_until_the_last_exit(api, masters):
    client = api.client(masters)

    def job(i):
        return api.start(api.within, client, lambda: api.within(client.lock(f"{i}"), lambda: True))

    for _ in range(10):
        api.close(client)
        assert all(each.result(HANG_S) for each in [job(i) for i in range(8)])
    assert client.stats()["released"] == 80
    eventually(lambda: are_clean(masters) and not any(map(clients_of, masters)))


def test_reopening_a_client_in_a_forked_child_leaves_it_closed_in_the_parent(masters):
    client = Redlock(masters.urls)

    def child():
        with client, client.lock("other"):
            pass

    with client.lock("res"):
        client.close()
        in_child(child)
    with pytest.raises(ClosedError):
        client.connect()


def test_a_redirected_client_stays_on_the_test_servers_after_reopening(masters):
    client = Redlock(masters.urls[0])
    client.close()
    with redirect(client, masters.urls[1]):
        client.close()
        reading = client.read_lock("res")
        with client:
            reading.__enter__()
    assert keys_of(masters) == [[], [b"res"], []]
    reading.__exit__(None, None, None)
    assert are_clean(masters)
    with client, client.lock("res"):
        assert keys_of(masters) == [[b"res"], [], []]
