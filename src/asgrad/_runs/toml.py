"""Reading and writing configuration files in TOML, with hints for common mistakes."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

import tomli_w

from asgrad._base.limits import MAX_CONFIG_BYTES, read_limited
from asgrad._base.shell import quoted
from asgrad.errors import AsgradError, short_repr

BACKSLASH_HINT = r"a path with \ must be in single quotes, as in 'C:\data\a9a'"
_METHODS_HINT = ' To pass methods, use --method pure, or quote several: --methods "sync pure".'
"""Without quotes, the second method on a command line is taken for a configuration file."""


def read_toml(path: Path) -> dict[str, Any]:
    """Parse the TOML file at `path`.

    Raises
    ------
    AsgradError
        If the file cannot be read or is not valid TOML.
    """
    try:
        return tomllib.loads(read_limited(path, MAX_CONFIG_BYTES).decode("utf-8-sig"))
    except OSError as error:
        _reject_data(path)
        hint = "" if path.suffix else _METHODS_HINT
        # such as a Flower run
        if (path / "trace").is_dir() and not (path / "config.toml").is_file():
            hint = " This run has no configuration file; inspect it with asgrad show."
        elif path.is_dir():
            hint = f" To resume a run, use --resume {quoted(path)}; to reuse its settings, pass "
            hint += f"{path / 'config.toml'}."
        raise AsgradError(f"cannot read {path}: {error.strerror}.{hint}") from error
    except RecursionError:
        raise AsgradError(f"{path} is not valid TOML: it is nested too deeply.") from None
    except UnicodeDecodeError as error:
        _reject_data(path)
        raise AsgradError(f"{path} is not valid UTF-8; save it with that encoding.") from error
    except tomllib.TOMLDecodeError as error:
        _reject_data(path)
        raise AsgradError(
            f"{path} is not valid TOML: {error}.{_syntax_hint(path, error)}"
        ) from None


def _reject_data(path: Path) -> None:
    """Raise if `path`, which could not be read as a configuration, is named like a dataset."""
    from asgrad.problems.datasets.several_files import JOINING_HINT
    from asgrad.problems.datasets.table import is_table_file

    is_table = is_table_file(path) and path.suffix != ".toml"
    if is_table or path.suffix.lower() in (".svm", ".libsvm"):
        raise AsgradError(
            f"{path} is not a configuration file; to use it as data, pass --data {quoted(path)}"
            f"{' --label COLUMN' * is_table}.{f' {JOINING_HINT}' * is_table}"
        ) from None


def _syntax_hint(path: Path, error: Exception) -> str:
    """Return the offending line of a TOML error, with a hint on the syntax."""
    number = re.search(r"at line (\d+)", str(error))
    if number is None:
        return ""
    line = path.read_text(encoding="utf-8-sig").split("\n")[int(number[1]) - 1].strip()
    rule = "strings need straight quotes, decimals use a point, and booleans are true or false"
    if "\\" in line:
        rule = BACKSLASH_HINT
    return f" The line is {short_repr(line)}: {rule}."


def to_toml(config: dict[str, Any]) -> str:
    """Serialize `config` as TOML, omitting None values."""
    text = tomli_w.dumps({key: value for key, value in config.items() if value is not None})
    if line := re.search(".*[\ud800-\udfff].*", text):
        raise AsgradError(
            f"{short_repr(line[0].strip())} is not valid Unicode and cannot be written to a "
            "configuration file; rename the file."
        )
    return text
