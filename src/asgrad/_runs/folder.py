"""`RunFolder`, its manifest, and the file operations that all kinds of run folder share."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from asgrad._compat.run_folders import detect_kind
from asgrad._runs.config import WITH
from asgrad._runs.toml import to_toml
from asgrad._utils.files import move_user_files, read_json, write_json, write_text
from asgrad._utils.limits import MAX_CONFIG_BYTES, read_limited
from asgrad._utils.locks import locked
from asgrad._utils.registry import plugin_files
from asgrad.errors import AsgradError, warn_on_error

CONFIG, METADATA, METRICS = "config.toml", "run.json", "metrics.parquet"
SETTINGS, VERDICTS, PAPER_FIGURE = "settings.toml", "verdicts.csv", "figures/paper.png"
"""Extra files in the folder of a paper reproduction."""
PIECES = "pieces"
"""Subfolder in which an unfinished comparison saves each replay. Training runs never have it."""
_UNFINISHED, _CHECKSUM_PREFIX = "-unfinished", "# whole: CRC-32 "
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


def quoted(path: str | Path) -> str:
    """Return `path` quoted for a shell."""
    return shlex.quote(str(path))


def reject_symlinks(parts: Collection[str], *folders: Path) -> None:
    """Raise if one of `folders`, or an entry of it named in `parts`, is a symbolic link.

    Following a link would write, move or delete files outside the run folder.
    """
    for folder in folders:
        for path in (folder, *(folder / name for name in parts)):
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
    write_text(folder / CONFIG, f"{text}{_CHECKSUM_PREFIX}{zlib.crc32(text.encode()):08x}\n")


def check_config(folder: Path, command: str) -> Path:
    """Verify the checksum of config.toml in `folder` and return its path.

    `command` is "train", "compare" or "sweep", and is used in the error's hint.
    """
    path = folder / CONFIG
    arguments = {
        "train": f"checkpoints=ag.Checkpoints({str(folder / 'checkpoints')!r})",
        "compare": f"out={str(final_path(folder))!r}",
    }
    hint = (
        f"Resume it from Python: ag.{command}(..., {arguments[command]}, resume=True)."
        if command in arguments
        else "Restore the file to resume it."
    )
    if not path.is_file():
        raise AsgradError(f"run {folder} is damaged: it has no {CONFIG}. {hint}")
    content = read_limited(path, MAX_CONFIG_BYTES).replace(b"\r\n", b"\n")  # Git may write CRLF
    text, mark, checksum = content.rpartition(_CHECKSUM_PREFIX.encode())
    if not mark or checksum.strip() != f"{zlib.crc32(text):08x}".encode():
        raise AsgradError(
            f"run {folder} is damaged: {CONFIG} was truncated or edited. {hint} To start a new "
            f"run with the edited settings: asgrad {command} {quoted(path)} --out NAME."
        )
    return path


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


def remove_unfinished(folder: Path, target: Path, parts: Collection[str]) -> None:
    """Remove the working folder of a saved run, moving the user's files to the final folder.

    A failure only warns, because the run is already saved.

    Parameters
    ----------
    folder : Path
        The working folder.
    target : Path
        The final folder.
    parts : collection of str
        The entries that belong to asgrad; all others are moved.
    """
    if not folder.exists():
        return
    with warn_on_error(
        f"{target} was saved, but {folder} could not be removed (move your files out of it, "
        "then delete it)"
    ):
        move_user_files(folder, target, parts)
        # Rename first: a partly deleted folder would look like an unfinished run.
        trash = folder.with_name(f".{folder.name}.old")
        shutil.rmtree(trash, ignore_errors=True)
        os.replace(folder, trash)
        shutil.rmtree(trash, ignore_errors=True)
