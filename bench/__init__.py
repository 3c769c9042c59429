"""The benchmarks: see `python -m bench --help`."""

import os
import uuid

RUN_ID = os.environ.setdefault("BENCH_RUN_ID", uuid.uuid4().hex)
"""Identifies one run of the benchmarks. Its child processes inherit the value."""
