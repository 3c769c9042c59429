"""Each cause in docs/reference/statistics.md leaves the signs in the log that the page names.

`contrib/test_steps.py` has a release by another library, and a queue that the ACL forbids.
"""

import asyncio
import re
import time

import pytest
from support.helpers import HOUR, eventually, occupy, vacate

import redlock_fast.asyncio

pytestmark = pytest.mark.extra


@pytest.fixture
def server(make_local_masters):
    return make_local_masters(1)[0]


def reply_ms(text):
    return float(re.search(r"ACQUIRE 'res' ends: yes .* granted in ([\d.]+) ms", text)[1])


def test_a_slow_server_has_a_late_reply_and_becomes_suspect(api, server, step_log):
    client = api.client([server])
    server.pause()
    call = api.start(client.acquire, "res", HOUR, wait=30_000)
    try:
        eventually(lambda: "suspect" in step_log.text)
    finally:
        server.resume()
    assert call.result()
    assert reply_ms(step_log.finish()) >= 50


@pytest.mark.timing
def test_a_blocked_loop_has_a_late_reply_too_but_no_suspect(server, step_log):
    def block():
        server.resume()
        time.sleep(0.5)

    async def main():
        async with redlock_fast.asyncio.Redlock(server.url) as client:
            await client.connect()
            await asyncio.sleep(0.05)  # so that the command is sent at once
            server.pause()  # so that the reply cannot be read before the loop is blocked
            asyncio.get_running_loop().call_soon(block)
            assert await client.acquire("res", HOUR)

    asyncio.run(main())
    text = step_log.finish()
    assert reply_ms(text) >= 500, text
    assert "suspect" not in text


def test_a_lock_in_demand_shows_who_is_ahead(api, server, step_log):
    occupy([server], "res")
    first, second = api.client([server]), api.client([server])
    blocks = [api.block(first.lock("res", wait=30_000))]
    eventually(lambda: server.command("EXISTS", "res:redlock-queue"))
    for sign in "other clients are ahead", "another local waiter is first":
        assert sign not in step_log.text
        blocks.append(api.block(second.lock("res", wait=30_000)))
        eventually(lambda sign=sign: sign in step_log.text)
    assert re.search("NUMBER .* ours", step_log.text)
    for block in blocks:
        block.finish_body()
    vacate([server], "res")
    for block in blocks:
        block.leave()


def test_forbidden_channels_are_logged_and_a_new_client_uses_the_permission(api, server, step_log):
    def steps_of_a_wait(sign):
        step_log.finish()
        step_log.records.clear()
        client = api.client([server])
        occupy([server], "res")
        block = api.block(client.lock("res", wait=30_000))
        eventually(lambda: sign in step_log.text)
        vacate([server], "res")
        block.leave()
        return step_log.finish()

    refused = "refused PUBLISH or SUBSCRIBE"
    server.command("ACL", "SETUSER", "default", "resetchannels")
    steps_of_a_wait(refused)
    server.command("ACL", "SETUSER", "default", "&res:*")
    assert refused not in steps_of_a_wait("it listens for a release")
