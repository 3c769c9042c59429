"""An event loop that is never idle, and never blocked for long, does not delay renewal over TLS.

Such a loop could starve the renewing thread of the GIL. Whether it does depends on the scheduler,
so each program runs for at least 20 s to cover many renewals.
"""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.helpers import run_script

pytestmark = [pytest.mark.slow, pytest.mark.timing]

TTL = 1000
STEPS = """
import sys, time

def steps():
    stop = time.monotonic() + 24
    while time.monotonic() < stop:
        end = time.monotonic() + 0.001
        while time.monotonic() < end:
            pass
        yield
"""
PROGRAMS = {
    "asyncio": f"""{STEPS}
import asyncio
from redlock_fast.asyncio import Redlock

async def main():
    async with Redlock(sys.argv[1]) as client, client.lock("res", {TTL}):
        for _ in steps():
            await asyncio.sleep(0)

asyncio.run(main())
""",
    "gevent": f"""from gevent import monkey; monkey.patch_all(){STEPS}
from redlock_fast import Redlock

with Redlock(sys.argv[1]) as client, client.lock("res", {TTL}):
    for _ in steps():
        time.sleep(0.00001)
""",
}


@pytest.mark.parametrize("loop", PROGRAMS)
def test_renewal_beside_a_busy_loop_keeps_the_key_above_two_fifths_of_its_ttl(
    masters, make_tls_front, loop
):
    ttls = []
    with ThreadPoolExecutor() as pool:
        run = pool.submit(run_script, PROGRAMS[loop], make_tls_front(masters[0]).url, limit_s=50)
        while not run.done():
            ttls.append(masters[0].command("PTTL", "res"))
            time.sleep(0.05)
    assert (run.result().returncode, run.result().stderr) == (0, "")
    assert min(ttl for ttl in ttls if ttl >= 0) > 0.4 * TTL
