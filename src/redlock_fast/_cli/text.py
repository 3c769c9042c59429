"""Text from users: decoding, unquoting, checking lock names, and escaping for output."""

from __future__ import annotations

import argparse
import codecs

from redlock_fast._api.arguments import resource_key

_QUOTE_PAIRS = ('""', "''", "“”", "‘’")


def decode(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes."""
    wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return data.decode("utf-16" if wide else "utf-8-sig")
    except UnicodeDecodeError as error:  # its message shows a byte, possibly of a password
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} has an unknown encoding: save it as UTF-8") from None


def unquote(text: str) -> str:
    """Strip surrounding white space and quotes, which `docker --env-file` and cmd.exe keep."""
    text = text.removeprefix("\ufeff").strip()
    if len(text) > 1 and text[0] + text[-1] in _QUOTE_PAIRS and text[-1] not in text[1:-1]:
        return text[1:-1].strip()
    return text


def printable(text: str) -> str:
    """Return the text, quoted and escaped if it has control or invisible characters."""
    return text if text.isprintable() and text == text.strip() else ascii(text)


def lock_name(text: str) -> str:
    """Check a lock's name as the client does, as the `type` of an argument."""
    try:
        resource_key(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def name_prefix(text: str) -> str:
    """Check a prefix of lock names, which may be empty, as the `type` of an argument."""
    return text and lock_name(text)
