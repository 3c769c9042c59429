"""Say who holds a lock, and for how long still.

Holders are told apart by the first digits of their tokens.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from redlock_fast._cli.settings import client_settings
from redlock_fast._cli.statuses import DONE, NO, NO_QUORUM
from redlock_fast._cli.text import lock_name, printable
from redlock_fast._protocol.rules import quorum

if TYPE_CHECKING:
    from redis import Redis


_OTHER = "another kind of client"


def arguments(parser: argparse.ArgumentParser) -> None:
    """The lock, and how to say it."""
    parser.epilog = "Exit status: 0 it is held, 1 it is free, 69 too few servers answer to tell."
    parser.add_argument("name", type=lock_name, metavar="NAME", help="the name of the lock")
    parser.add_argument("--json", action="store_true", help="say it in JSON")


def main(options: argparse.Namespace) -> int:
    """Ask each server for the lock's key."""
    from redis.exceptions import NoPermissionError, ResponseError

    from redlock_fast._cli.asking import ask

    def key(client: Redis) -> Any:
        try:
            token = client.get(options.name)
        except ResponseError as error:
            if not str(error).startswith("WRONGTYPE"):
                raise
            token = _OTHER
        left: Any = None
        with suppress(NoPermissionError):
            left = client.pttl(options.name)
        return token, None if left == -2 else left  # it has ended just now

    answers = ask(client_settings(options), key)
    needed = quorum(len(answers))
    keys = [answer.value for answer in answers if answer.value]
    tokens = Counter(token for token, _ in keys if token is not None)
    [(holder, votes)] = tokens.most_common(1) or [(None, 0)]
    verdict, status, ms = "free", NO, None
    if votes >= needed:
        verdict, status = "held", DONE
        # It ends when fewer than a quorum have it.
        ends = [left for token, left in keys if token == holder and left is not None]
        ends.sort(key=lambda left: math.inf if left < 0 else left, reverse=True)
        ms = ends[needed - 1] if len(ends) >= needed else None
    elif votes + len(answers) - len(keys) >= needed:  # silent ones may have the same token
        verdict, status = "no quorum", NO_QUORUM
    elif len(keys) - tokens.total() < needed:
        verdict, status = "contended", DONE  # several clients have a minority each
    rows = []
    for address, value, error in answers:
        token, left = value or (None, None)
        rows.append({"address": address, "error": error, **_key(token, left)})
    lock = _key(holder if verdict == "held" else None, ms)
    found = {"name": options.name, "verdict": verdict, **lock, "masters": rows}
    sys.stdout.write(json.dumps(found) + "\n" if options.json else _in_words(found))
    return status


def _key(token: str | None, left: int | None) -> dict[str, Any]:
    """Enough of a token to compare. All of it could release the lock.

    What looks like none is not shown: a server may say anything.
    """
    if token is None:
        return {"token": None, "ms": None}
    return {"token": token[:6] if re.fullmatch("[0-9a-f-]{20,}", token) else _OTHER, "ms": left}


def _in_words(found: dict[str, Any]) -> str:
    lines = [f"{printable(found['name'])}: {found['verdict']}{_held(found)}\n"]
    for row in found["masters"]:
        state = "held" if row["token"] else "free"
        if row["error"]:
            state = f"no answer ({row['error']})"
        lines.append(f"  {row['address']}  {state}{_held(row)}\n")
    return "".join(lines)


def _held(row: dict[str, Any]) -> str:
    if row["token"] is None:
        return ""
    ms = row["ms"]
    end = "" if ms is None else ", without an end" if ms < 0 else f", {ms} ms left"
    return f" by {row['token']}{end}"
