"""Temporal imports a workflow's module in a sandbox, with the locks that its activities use."""

import pytest
from support.helpers import run_script

pytestmark = pytest.mark.slow

WORKFLOW = """
from temporalio import workflow
import {module}

@workflow.defn
class Deploy:
    @workflow.run
    async def run(self):
        pass
"""
WORKER = """
import asyncio, sys
from temporalio.worker import Replayer

sys.path.insert(0, sys.argv[1])
from deploy import Deploy

own = sys.modules[sys.argv[2]]

async def no_histories():
    for history in ():
        yield history

# This validates the workflow in the sandbox as `Worker` does, but needs no server.
asyncio.run(Replayer(workflows=[Deploy]).replay_workflows(no_histories()))

# Activities must still get the worker's module, and not the sandbox's.
import redlock_fast
assert eval(sys.argv[2]) is own
"""
# Not pottery's, which imports the original if it is installed: the sandbox refuses that package.
DROP_INS = "aioredlock python_redis_lock redis_lock redis_lock_asyncio redlock redlock_py"


@pytest.mark.parametrize("module", ["asyncio", *(f"compat.{name}" for name in DROP_INS.split())])
def test_a_workflows_module_may_import_the_library(tmp_path, module):
    (tmp_path / "deploy.py").write_text(WORKFLOW.format(module=f"redlock_fast.{module}"))
    done = run_script(WORKER, str(tmp_path), f"redlock_fast.{module}", limit_s=120)
    assert done.returncode == 0, done.stderr
