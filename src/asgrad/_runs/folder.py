"""The file names and file operations that all kinds of run folder share."""

from __future__ import annotations

import math
import shutil
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from asgrad._base.atomic_folders import move_user_files, remove_empty
from asgrad._base.files import (
    explain_write_errors,
    read_json,
    replace_path,
    write_json,
    write_text,
)
from asgrad._base.locks import locked
from asgrad._base.plugins import command_prefix, plugin_files
from asgrad._base.shell import quoted
from asgrad._runs.config_keys import WITH
from asgrad._runs.toml import to_toml
from asgrad.errors import AsgradError, describe_error, describe_read_failure, warn_on_error

MANIFEST, CONFIG, METADATA = "asgrad-manifest.json", "config.toml", "run.json"
METRICS_FILE, MODEL_FILE = "metrics.parquet", "model.safetensors"
SETTINGS, VERDICTS, PAPER_FIGURE = "settings.toml", "verdicts.csv", "figures/paper.png"
"""Extra files in the folder of a paper reproduction."""
CHECKPOINTS, TRACE_FOLDER = "checkpoints", "trace"
PIECES = "pieces"
"""Subfolder in which an unfinished comparison saves each replay. Training runs never have it."""
CHECKSUM_PREFIX = "# whole: CRC-32 "
"""The start of the last line of a run's config.toml, which is followed by the checksum."""
_UNFINISHED = "-unfinished"


def unfinished_path(path: str | Path) -> Path:
    """Return NAME-unfinished, the working folder of the run whose final folder is `path`."""
    target = Path(path)
    if not target.name:  # the current directory or the root
        target = target.absolute()
    return target.parent / f"{target.name}{_UNFINISHED}"


def final_path(path: Path) -> Path:
    """Return the final folder of a run, given that folder or its working folder as `path`."""
    return path.parent / path.name.removesuffix(_UNFINISHED)


def format_resume_command(command: str, folder: str | Path) -> str:
    """Return the shell command that resumes the run of `asgrad COMMAND` in `folder`."""
    return f"{command_prefix()} {command} --resume {quoted(folder)}"


def reject_symlinks(owned: Collection[str], *folders: Path) -> None:
    """Raise if one of `folders`, or an entry of it named in `owned`, is a symbolic link.

    Following a link would write, move or delete files outside the run folder.
    """
    for folder in folders:
        for path in (folder, *(folder / name for name in owned)):
            if path.is_symlink():
                raise AsgradError(
                    f"{path} is a symbolic link, and asgrad does not modify files outside a "
                    "run folder. Replace the link with its target, or choose another name."
                )


def read_run_json(folder: Path, name: str = METADATA, *, bare: bool = False) -> dict[str, Any]:
    """Read run.json, or the JSON file `name`, of the run in `folder`, and verify its checksum.

    With `bare`, a file without a checksum is accepted too.
    """
    try:
        return read_json(folder / name, bare=bare)
    except (OSError, ValueError, RecursionError) as error:
        raise AsgradError(
            f"run {folder} {describe_read_failure(error)}: {name}: {describe_error(error)}."
        ) from error


def write_metadata(folder: Path, metadata: dict[str, Any]) -> None:
    """Write `metadata` to run.json in `folder`, with a checksum. Non-finite numbers become null."""
    write_json(folder / METADATA, _without_nan(metadata))


def _without_nan(value: object) -> Any:
    """Recursively replace NaN and infinity, which JSON cannot represent, with None."""
    if isinstance(value, dict):
        return {name: _without_nan(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_without_nan(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def write_config(folder: Path, config: dict[str, Any]) -> None:
    """Write `config` and the list of loaded plugin files to config.toml in `folder`.

    The last line is a checksum that detects truncated or edited files.
    """
    text = to_toml({**config, WITH: {**config.get(WITH, {}), **plugin_files()} or None})
    write_text(folder / CONFIG, f"{text}{CHECKSUM_PREFIX}{zlib.crc32(text.encode()):08x}\n")


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock `folder`, or raise if another process holds it. Does nothing without file locks."""
    with locked(folder, wait=False) as held:
        if held is False:
            raise AsgradError(
                f"another process is using {folder}; wait until it ends, or choose another "
                "name with --out."
            )
        yield


@contextmanager
def create_and_lock(folder: Path, new_parents: list[Path]) -> Iterator[None]:
    """Create `folder` if needed and lock it. On exit, remove the `new_parents` that are empty."""
    with explain_write_errors(f"run {folder}"):
        folder.mkdir(parents=True, exist_ok=True)
    try:
        with lock_folder(folder):
            yield
    finally:  # the nearest parent holds the lock file until its release
        remove_empty(new_parents)


def delete_entries(folder: Path, owned: Collection[str]) -> None:
    """Delete the entries of `folder` named in `owned`, in order, and any partly written ones."""
    for path in (*(folder / name for name in owned), *folder.glob(".*.writing")):
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)


def remove_unfinished(folder: Path, target: Path, owned: Collection[str]) -> None:
    """Remove the working folder of a saved run, moving the user's files to the final folder.

    A failure only warns, because the run is already saved.

    Parameters
    ----------
    folder : Path
        The working folder.
    target : Path
        The final folder.
    owned : collection of str
        The entries that belong to asgrad; all others are moved.
    """
    if not folder.exists():
        return
    with warn_on_error(
        f"{target} was saved, but {folder} could not be removed (move your files out of it, "
        "then delete it)"
    ):
        move_user_files(folder, target, owned)
        # Rename first: a partly deleted folder would look like an unfinished run.
        trash = folder.with_name(f".{folder.name}.old")
        shutil.rmtree(trash, ignore_errors=True)
        replace_path(folder, trash)
        shutil.rmtree(trash, ignore_errors=True)
