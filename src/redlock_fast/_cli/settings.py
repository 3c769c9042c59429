"""Where commands find the servers, and how the client is set: arguments, environment, a file.

No password is taken from the command line, which all users of the machine can read.
"""

from __future__ import annotations

import argparse
import os
import tomllib
from inspect import signature
from pathlib import Path
from typing import Any

from redlock_fast import Redlock
from redlock_fast._config.urls import keywords_of_url
from redlock_fast._config.values import Refused

_ABOUT = """\
Servers are those of --master, else of REDLOCK_MASTERS (URLs with spaces between them), else of the
file: TOML with the settings of Redlock, such as masters = ["redis://10.0.0.1"], quarantine = true.
"""


def _url(text: str) -> str:
    """A URL without a password."""
    try:
        given = keywords_of_url(text)
    except Refused as error:  # which does not repeat the text
        raise argparse.ArgumentTypeError(str(error)) from None
    if given.keys() & {"password", "ssl_password"}:
        raise argparse.ArgumentTypeError(
            "others can read a password here: use REDLOCK_MASTERS or a file"
        )
    return text


def add_servers(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that say which servers a command is about."""
    group = parser.add_argument_group("servers", _ABOUT)
    group.add_argument(
        "--master", type=_url, action="append", metavar="URL", help="a server; once for each"
    )
    group.add_argument(
        "--config", type=Path, metavar="FILE", help="the file; default: what REDLOCK_CONFIG says"
    )


def client_settings(options: argparse.Namespace) -> dict[str, Any]:
    """The keywords for a client, `masters` among them.

    Raises:
        ValueError: there are no servers, or the file is wrong.
        OSError: the file cannot be read.
    """
    path = options.config or os.environ.get("REDLOCK_CONFIG")
    settings: dict[str, Any] = {}
    if path:
        try:
            settings = tomllib.loads(Path(path).read_text("utf-8"))
        except ValueError as error:  # no TOML, or no UTF-8
            raise ValueError(f"{path}: {error}") from None
        unknown = settings.keys() - signature(Redlock).parameters
        if unknown:
            raise ValueError(f"{path}: there is no setting {', '.join(sorted(unknown))}")
    masters = options.master or os.environ.get("REDLOCK_MASTERS", "").split()
    if masters:
        settings["masters"] = masters
    if not settings.get("masters"):
        raise ValueError("no servers: give --master, REDLOCK_MASTERS or a file")
    Redlock(**settings).close()  # which complains of what makes no sense
    return settings
