"""Tracebacks show the source of compiled modules."""

import traceback
from pathlib import Path

import pytest
from support.helpers import closed_port, run_script

import redlock_fast
from redlock_fast import ClosedError


def test_each_frame_of_the_library_has_its_source_line(client, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    block = client.lock("res")
    client.close()
    with pytest.raises(ClosedError) as caught, block:
        pass
    frames = traceback.extract_tb(caught.tb)[1:]
    assert {Path(frame.filename).suffix for frame in frames} >= {".py", ".pyx"}
    for frame in frames:
        source = Path(redlock_fast.__file__).parents[1] / frame.filename
        assert frame.line == source.read_text().splitlines()[frame.lineno - 1].strip() != ""


UNRETRIEVED = """
import asyncio, sys
from redlock_fast.asyncio import Redlock

tasks = set()

async def job(client):
    async with client.lock("res"):
        pass

async def main():
    async with Redlock(sys.argv[1], retries=0) as client:
        tasks.add(asyncio.create_task(job(client)))
        await asyncio.wait(tasks)

asyncio.run(main())
"""


def test_a_traceback_can_be_logged_while_the_interpreter_exits():
    with closed_port() as port:
        errors = run_script(UNRETRIEVED, f"redis://127.0.0.1:{port}").stderr
    assert "Logging error" not in errors
    assert 'File "redlock_fast/asyncio.py"' in errors
    assert errors.splitlines()[-1].startswith("redlock_fast.errors.NoQuorum")
