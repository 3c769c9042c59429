"""The commands of docs/operations/stuck.md, and a `redis-cli` for them."""

import re
import shlex
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "operations/stuck.md").read_text()
# Each is a command, and the rest of its example.
LIST, STATUS, KILL, RELEASE = re.findall(
    r"^```console\n\$ (.*?)\n(.*?)```$", PAGE, re.DOTALL | re.MULTILINE
)
# The page links to this command, for a lock whose token `status` does not show.
(RELEASE_BY_VALUE,) = re.findall(
    "(?m)^redis-cli .*", (DOCS / "reference/command-line.md").read_text()
)

_REDIS_CLI = """\
#!/bin/sh
exec {python} -c '
import argparse, os, redis, sys

parser = argparse.ArgumentParser(add_help=False)
for option in "-h", "--user", "--cacert":
    parser.add_argument(option)
parser.add_argument("--tls", action="store_true")
parser.add_argument("words", nargs="+")
given = parser.parse_args()
client = redis.Redis(
    "127.0.0.1", {port}, ssl=given.tls, ssl_ca_certs=given.cacert,
    username=given.user, password=os.environ.get("REDISCLI_AUTH"),
)
sys.stdout.buffer.write(client.execute_command(*given.words) + b"\\n")
' "$@"
"""


def write_redis_cli(folder, port):
    """Write a substitute for `redis-cli`, which a test machine may lack, for this local port."""
    program = folder / "redis-cli"
    program.write_text(_REDIS_CLI.format(python=shlex.quote(sys.executable), port=port))
    program.chmod(0o755)
