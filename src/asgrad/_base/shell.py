"""Quoting of the commands that asgrad prints for the user to run."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:./\\-]+")


def quoted(word: str | Path) -> str:
    """Return `word` as one argument for this system's shell.

    On Windows it uses double quotes, which both cmd.exe and PowerShell understand.
    """
    text = str(word)
    if sys.platform != "win32":
        return shlex.quote(text)  # noqa: TID251
    if _PLAIN_ON_WINDOWS.fullmatch(text):
        return text
    # A backslash is an escape character only in front of a quote, including the closing one.
    text = re.sub(r'(\\+)(?="|\Z)', r"\1\1", text)
    return '"' + text.replace('"', '""') + '"'


def join_command(words: Iterable[str | Path]) -> str:
    """Return `words` as a command line for this system's shell."""
    return " ".join(map(quoted, words))
