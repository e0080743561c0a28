"""`RunFolder`, its manifest, and the file operations that all kinds of run folder share."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from asgrad._compat.run_folders import detect_kind
from asgrad._runs.config import WITH
from asgrad._runs.toml import to_toml
from asgrad._utils.atomic_folders import move_user_files, numbered_names, try_mkdir
from asgrad._utils.files import explain_write_errors, read_json, write_json, write_text
from asgrad._utils.locks import locked
from asgrad._utils.plugins import command_prefix, plugin_files
from asgrad.errors import AsgradError, describe_error, describe_read_failure, warn_on_error

CONFIG, METADATA, METRICS = "config.toml", "run.json", "metrics.parquet"
SETTINGS, VERDICTS, PAPER_FIGURE = "settings.toml", "verdicts.csv", "figures/paper.png"
"""Extra files in the folder of a paper reproduction."""
CHECKPOINTS = "checkpoints"
PIECES = "pieces"
"""Subfolder in which an unfinished comparison saves each replay. Training runs never have it."""
CHECKSUM_PREFIX = "# whole: CRC-32 "
"""The start of the last line of a run's config.toml, which is followed by the checksum."""
_UNFINISHED = "-unfinished"
MANIFEST, FORMAT_VERSION = "asgrad-manifest.json", 1


class RunKind(StrEnum):
    """The kinds of run folder, as named in the manifest."""

    COMPARISON = "comparison"
    TRAINING = "training"
    FLOWER = "flower"
    ELASTIC = "elastic"
    SWEEP = "sweep"
    SERVED = "served"

    def is_at(self, path: Path) -> bool:
        """Return True if `path` holds a run of this kind, even a damaged one."""
        folder = RunFolder.open(path)
        return folder is not None and folder.kind is self


@dataclass(frozen=True)
class RunFolder:
    """A folder that holds a saved run.

    Attributes
    ----------
    path : Path
        The folder.
    kind : RunKind
        The kind of run.
    format_version : int
        Version of the folder's layout; 0 if it has no readable manifest.
    """

    path: Path
    kind: RunKind
    format_version: int = FORMAT_VERSION

    @classmethod
    def create(
        cls,
        path: Path,
        kind: RunKind,
        config: dict[str, Any] | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> RunFolder:
        """Write the manifest and the common files of a run.

        Parameters
        ----------
        path : Path
            An existing folder.
        kind : RunKind
            The kind of run.
        config, metadata : dict, optional
            Contents of config.toml and run.json.
        """
        if config:
            write_config(path, config)
        if metadata:
            write_metadata(path, metadata)
        write_json(path / MANIFEST, {"kind": kind.value, "format_version": FORMAT_VERSION})
        return cls(path, kind)

    @classmethod
    def open(cls, path: Path) -> RunFolder | None:
        """Identify the run in `path` without changing any file; return None if there is none.

        If the manifest is missing or damaged, the kind is detected from the other files.

        Raises
        ------
        AsgradError
            If the manifest was written by a newer release.
        """
        try:
            manifest = read_json(path / MANIFEST)
            kind, version = manifest["kind"], int(manifest["format_version"])
        except (OSError, ValueError, KeyError, TypeError, RecursionError):
            kind, version = detect_kind(path), 0
        if kind is None:
            return None
        if version > FORMAT_VERSION or kind not in list(RunKind):
            raise AsgradError(
                f"{path} was written by a newer release of asgrad (kind {kind!r}, format version "
                f"{version}; this release reads up to version {FORMAT_VERSION}); upgrade asgrad."
            )
        return cls(path, RunKind(kind), version)


def unfinished_path(path: str | Path) -> Path:
    """Return NAME-unfinished, the working folder of the run whose final folder is `path`."""
    target = Path(path)
    if not target.name:  # the current directory or the root
        target = target.absolute()
    return target.parent / f"{target.name}{_UNFINISHED}"


def final_path(path: Path) -> Path:
    """Return the final folder of a run, given that folder or its working folder as `path`."""
    return path.parent / path.name.removesuffix(_UNFINISHED)


def is_unfinished_training(folder: Path) -> bool:
    """Return True if `folder` is the working folder of an unfinished training run."""
    if os.path.lexists(folder / PIECES):
        return False
    return (folder / CONFIG).is_file() or (folder / CHECKPOINTS).is_dir()


def quoted(path: str | Path) -> str:
    """Return `path` quoted for a shell."""
    return shlex.quote(str(path))


def format_resume_command(command: str, folder: str | Path) -> str:
    """Return the shell command that resumes the run of `asgrad COMMAND` in `folder`."""
    return f"{command_prefix()} {command} --resume {quoted(folder)}"


def reserve_default_name(default: str, get_working: Callable[[Path], Path] = Path) -> Path:
    """Return the first unused name among `default`, `default`-2, ... for a new run.

    The name is reserved by creating the run's working folder, which is ``get_working(name)``.
    """
    for path in numbered_names(default):
        with explain_write_errors(working := get_working(path)):
            if not path.exists() and try_mkdir(working):
                return path
    raise AssertionError("numbered_names is infinite")


def find_missing_parents(path: str | Path) -> list[Path]:
    """Return the parents of `path` that do not exist yet, innermost first."""
    return [parent for parent in Path(path).parents if not parent.exists()]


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


def check_name(target: Path) -> None:
    """Raise if the name of `target` has the suffix reserved for working folders."""
    if target.name.endswith(_UNFINISHED):
        raise AsgradError(
            f"{target}: names that end in {_UNFINISHED} are reserved for unfinished runs; "
            "choose another name with --out, or resume the run with --resume "
            f"{quoted(final_path(target))}."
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
def remove_if_empty(parents: list[Path]) -> Iterator[None]:
    """On exit, remove those `parents` that are empty. Enter it before `lock_folder`.

    The lock file is stored in the nearest parent, which is therefore not empty until its release.
    """
    try:
        yield
    finally:
        with suppress(OSError):
            for parent in parents:
                parent.rmdir()


@contextmanager
def create_and_lock(folder: Path, new_parents: list[Path]) -> Iterator[None]:
    """Create `folder` if needed and lock it. On exit, remove the `new_parents` that are empty."""
    with explain_write_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    with remove_if_empty(new_parents), lock_folder(folder):
        yield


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
        os.replace(folder, trash)
        shutil.rmtree(trash, ignore_errors=True)
