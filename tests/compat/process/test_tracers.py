"""Whether drop-ins bypass a client that the real Sentry, OpenTelemetry or ddtrace has patched."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from redlock_fast.testing import LocalCluster

pytestmark = pytest.mark.slow  # `make recipes` installs the tracers

PROGRAM = Path(__file__).with_name("traced_program.py")
ALL = "sentry opentelemetry ddtrace"


def run(scenario, url, patches):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("DD_", "_DD_", "OTEL_", "SENTRY_"))
    }
    with socket.create_server(("127.0.0.1", 0)) as agent:
        address = f"127.0.0.1:{agent.getsockname()[1]}"
        ours = {
            "PYTHONPATH": os.pathsep.join([str(PROGRAM.parents[2]), *sys.path]),
            "DD_TRACE_AGENT_URL": f"http://{address}",
            "DD_DOGSTATSD_URL": f"udp://{address}",
            "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
            "DD_REMOTE_CONFIGURATION_ENABLED": "false",
            "DD_CRASHTRACKING_ENABLED": "false",
            "DD_TRACE_STATS_COMPUTATION_ENABLED": "false",
        }
        result = subprocess.run(
            [sys.executable, PROGRAM, scenario, url, *patches.split()],
            env=inherited | ours,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("scenario", "patches"),
    [
        *[("after", tracer) for tracer in ALL.split()],
        ("before", ALL),
        ("before", "opentelemetry sentry"),
        ("one_client", ""),
    ],
)
def test_traced_clients_warn_once_and_take_the_fast_path_only_after_opting_in(
    masters, scenario, patches
):
    run(scenario, masters[0].url, patches)


def test_instrument_gives_bypassed_locks_spans_beside_those_of_the_redis_instrumentation(masters):
    run("with_spans", masters[0].url, "")


def test_traced_cluster_clients_take_the_fast_path_after_opting_in():
    with LocalCluster(3, replicas=0) as cluster:
        run("cluster", cluster.nodes[0].url, ALL)


@pytest.mark.parametrize(
    ("scenario", "patches"),
    [
        ("before", "disguised sentry"),
        ("before", "wrapped sentry"),
        ("before", "sentry disguised"),
        ("before", "disguised opentelemetry"),
        ("before", "opentelemetry disguised"),
        ("before", "opentelemetry wrapped"),
        ("before", "wrapped sentry ddtrace"),
        ("another_reason", "sentry"),
    ],
)
def test_a_traced_client_with_other_customizations_is_never_bypassed_and_gets_no_warning(
    masters, scenario, patches
):
    run(scenario, masters[0].url, patches)
