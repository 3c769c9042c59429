"""The cron line of docs/guides/scheduled-jobs.md works on the server of production.md."""

import re
import shlex
import sys
from pathlib import Path

import pytest
from support.deployment import several_machines
from support.recipes import DOCS

pytestmark = [pytest.mark.extra, pytest.mark.linux("a download of Redis 7.0")]

PAGE = (DOCS / "guides/scheduled-jobs.md").read_text()


def test_the_cron_line_runs_its_job_once_with_its_own_settings_file(tmp_path):
    path, line = re.search(r"(?m)^REDLOCK_CONFIG=(.*)\n0 3 \* \* \* +(.*)", PAGE).groups()
    settings = re.search(r"(?s)```toml\n(.*?)```", PAGE)[1]
    line = line.replace("/opt/locks/bin", shlex.quote(str(Path(sys.executable).parent)))
    line = line.replace("/usr/local/bin/backup", "echo ran")
    command = f"env -i PATH=/usr/bin:/bin REDLOCK_CONFIG={path} {line} 2>&1"
    with several_machines(tmp_path, 1) as site:
        site.client.follow(("file", path, settings))
        site.servers[0].start()
        ends = [site.client.run(command) for _ in range(2)]
        assert [(each.returncode, each.stdout) for each in ends] == [(0, "ran\n"), (75, "")]
        assert 0 < site.servers[0].command("PTTL", "lock:backup") <= 60_000
