"""Release a lock by its token, as `run` gives it to its command."""

from __future__ import annotations

import argparse
from pathlib import Path

from redlock_fast import Redlock
from redlock_fast._cli.messages import say
from redlock_fast._cli.settings import client_settings
from redlock_fast._cli.statuses import DONE, NO


def arguments(parser: argparse.ArgumentParser) -> None:
    """The lock, and where its token is."""
    parser.epilog = (
        "Exit status: 0 the lock was held with this token, 1 it was not, 69 too few servers answer."
    )
    parser.add_argument("name", metavar="NAME", help="of the lock")
    parser.add_argument(
        "--token-fd",
        type=int,
        required=True,
        metavar="N",
        help="a descriptor to read the token from; 0 is the standard input",
    )


def main(options: argparse.Namespace) -> int:
    """Delete the lock's key where it has this token."""
    token = Path(f"/dev/fd/{options.token_fd}").read_bytes()  # that of `run` from its beginning
    with Redlock(**client_settings(options)) as client:
        if client.release_token(options.name, token.strip()):
            return DONE
    say(f"{options.name!r} is not held with this token")
    return NO
