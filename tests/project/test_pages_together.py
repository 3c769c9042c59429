"""Programs and commands from different pages mean the same lock on the server of production.md.

This test needs the group `web`. Each page's lock is renamed to the service's `report:0`, but
whatever the page writes before that name stays.
"""

import http.client
import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
from support.deployment import PAGES, blocks, checks_in, several_machines
from support.helpers import eventually
from support.recipes import FILES, PATIENCE_S, URL
from support.stuck_page import LIST, STATUS

pytestmark = [pytest.mark.extra, pytest.mark.linux("a download of Redis 7.0")]

KEY = "lock:report:0"
# The first program's work lasts while the file `busy` exists.
WORK = """
import os, time

def work():
    if not os.path.exists("began"):
        open("began", "w").close()
        while os.path.exists("busy"):
            time.sleep(0.02)
"""


def edited(text, pattern, replacement):
    text, count = re.subn(pattern, replacement, text)
    assert count == 1, pattern
    return text


def write_programs(client):
    """The service gets the arguments of the production page, and the worker only its URL."""
    app = (client.root / "app.py").read_text()
    (construction,) = re.findall(r"(?m)^client = Redlock\(.*", app)
    service = edited(FILES["main.py"], r"(?m)^client = Redlock\(.*", f"import os; {construction}")
    work, place = "from work import work; work()", r"\.\.\.  # .*"
    in_a_thread = "import asyncio; from work import work; await asyncio.to_thread(work)"
    files = {
        "work.py": WORK,
        "app.py": edited(edited(app, 'import"', 'report:0"'), place, work),
        "main.py": edited(service, r"\.\.\.  # make the report.*", in_a_thread),
        "locks.py": edited(FILES["locks.py"], URL, client.env["LOCKS_URL"]),
        "jobs.py": edited(edited(FILES["jobs.py"], "import:", "report:"), place, work),
    }
    for name, text in files.items():
        (client.root / name).write_text(text)


@pytest.fixture
def site(tmp_path):
    with several_machines(tmp_path, 1) as site:
        site.client.follow(*blocks("production", "5."), blocks("production", "6.")[0])
        site.client.env["REDLOCK_CONFIG"] = site.client.placed("/etc/locks/admin.toml")
        site.servers[0].start()
        write_programs(site.client)
        yield site


def test_the_service_a_worker_and_the_commands_mean_the_same_lock(site, restart_limit):
    def post():
        address = listener.getsockname()
        with closing(http.client.HTTPConnection(*address, timeout=PATIENCE_S)) as connection:
            connection.request("POST", "/reports/0")
            return connection.getresponse().status

    client, (server,) = site.client, site.servers
    busy, began = client.root / "busy", client.root / "began"
    commands = (PAGES.parent / "reference/command-line.md").read_text()
    run = edited(re.search("(?m)^(redlock-fast run .*?) -- ", commands)[1], "backup", "report:0")
    status = edited(STATUS[0], "import:north", "report:0")
    worker = partial(client.shell, "python -c 'import jobs; print(jobs.import_orders(0))'")
    listener = site.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    uvicorn = sys.executable, "-m", "uvicorn", "main:app", "--fd", str(listener.fileno())
    client.spawn(*uvicorn, pass_fds=[listener.fileno()])
    holders = [
        (post, 200),
        (worker, "done\n"),
        (partial(client.shell, f"{run} -- python -c 'import work; work.work()'"), ""),
        (partial(client.shell, "python app.py"), ""),
    ]
    for hold, result in holders:
        restart_limit()
        busy.touch()
        with ThreadPoolExecutor() as pool:
            holder = pool.submit(hold)
            try:
                eventually(began.exists, PATIENCE_S)
                assert worker() == "None\n"
                assert post() == 409
                assert client.run(f"{run} --try -- true").returncode == 75
                assert client.shell(status).startswith(f"{KEY}: held")
                assert f"{KEY}: held" in client.shell(LIST[0])
                assert server.command("KEYS", "*report:0") == [KEY]
            finally:
                busy.unlink()
        assert holder.result() == result
        began.unlink()
    assert [*map(checks_in, site.doctor())] == [{"one-server"}, {"one-server", "not-checked"}]
