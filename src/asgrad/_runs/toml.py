"""Configurations as TOML: read, with a word on what is wrong in a file, and written."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path
from typing import Any

from asgrad.errors import AsgradError, short_repr

BACKSLASH_HINT = r"a path with \ stands in single quotes, as in 'C:\data\a9a'"
_OPTIONS = (
    ' Methods belong to an option: --method pure; several stand in quotes: --methods "sync pure".'
)
"""For who forgot them: what follows the first value is then taken for a configuration."""


def read_toml(path: Path) -> dict[str, Any]:
    """Return what a file says.

    Raises
    ------
    AsgradError
        If it cannot be read, or is not TOML.
    """
    try:
        return tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except OSError as error:
        remedy = "" if path.suffix else _OPTIONS
        if (path / "trace").is_dir() and not (path / "config.toml").is_file():  # of Flower, say
            remedy = " That run has no file of settings; asgrad show says what it was."
        elif path.is_dir():
            remedy = f" To go on with a run say --resume {path}; settings are a file, as "
            remedy += f"{path / 'config.toml'}."
        raise AsgradError(f"cannot read {path}: {error.strerror}.{remedy}") from error
    except RecursionError:
        raise AsgradError(f"{path} is not valid TOML: it is nested too deeply.") from None
    except UnicodeDecodeError as error:
        raise AsgradError(f"{path} is not in UTF-8; save it so in your editor.") from error
    except tomllib.TOMLDecodeError as error:
        raise AsgradError(f"{path} is not valid TOML: {error}.{_line_of(path, error)}") from None


def _line_of(path: Path, error: Exception) -> str:
    """Return the line that an error of TOML names, and how texts and paths are written."""
    number = re.search(r"at line (\d+)", str(error))
    if number is None:
        return ""
    line = path.read_text(encoding="utf-8-sig").split("\n")[int(number[1]) - 1].strip()
    rule = "texts stand in straight quotes, decimals have a point, and truth is true or false"
    if "\\" in line:
        rule = BACKSLASH_HINT
    return f" It says {short_repr(line)}: {rule}."


def to_toml(config: dict[str, Any]) -> str:
    """Return a configuration as TOML."""
    said = {key: value for key, value in config.items() if value is not None}
    return "".join(f"{key} = {_toml(value)}\n" for key, value in said.items())


def _toml(value: Any) -> str:
    """Return a value in one line; JSON's scalars are TOML's too."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_toml(key)} = {_toml(v)}' for key, v in value.items())}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_toml, value))}]"
    text = json.dumps(value, ensure_ascii=False)  # TOML knows no surrogates, which JSON writes
    if not text.isascii() and text.encode(errors="replace").decode() != text:
        raise AsgradError(
            f"{short_repr(value)} cannot be written to a configuration: it is no text in Unicode. "
            "Rename the file."
        )
    return text.replace("\x7f", "\\u007f")
