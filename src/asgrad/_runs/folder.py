"""`RunFolder`, its manifest, and the file operations that all kinds of run folder share."""

from __future__ import annotations

import math
import os
import shlex
import shutil
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from asgrad._compat.run_folders import detect_kind
from asgrad._runs.config import WITH
from asgrad._runs.toml import to_toml
from asgrad._utils.files import locked, move_user_files, read_json, write_json, write_text
from asgrad._utils.registry import plugin_files
from asgrad.errors import AsgradError, warn_on_error

CONFIG, METADATA, METRICS = "config.toml", "run.json", "metrics.parquet"
SETTINGS, VERDICTS, PAPER_FIGURE = "settings.toml", "verdicts.csv", "figures/paper.png"
"""Beside a comparison that is the experiment of a paper."""
PIECES = "pieces"
"""Of a comparison: by it alone the unfinished folder of one is told from a training's."""
_UNFINISHED, _WHOLE = "-unfinished", "# whole: CRC-32 "
MANIFEST, FORMAT_VERSION = "asgrad-manifest.json", 1


class RunKind(StrEnum):
    """The kinds of run folder, as named in the manifest."""

    COMPARISON = "comparison"
    TRAINING = "training"
    FLOWER = "flower"
    ELASTIC = "elastic"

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
    """Return the folder in which the run that is to become `path` lives until it ends."""
    target = Path(path)
    if not target.name:  # the folder in which one stands, or the root
        target = target.absolute()
    return target.parent / f"{target.name}{_UNFINISHED}"


def final_path(path: Path) -> Path:
    """Return the name of the run of which `path` is the name or the unfinished folder."""
    return path.parent / path.name.removesuffix(_UNFINISHED)


def quoted(path: str | Path) -> str:
    """Return a path as a shell takes it."""
    return shlex.quote(str(path))


def reject_symlinks(parts: Collection[str], *folders: Path) -> None:
    """Refuse what would be written, moved or removed outside of a run's folder, through a link."""
    for folder in folders:
        for path in (folder, *(folder / name for name in parts)):
            if path.is_symlink():
                raise AsgradError(
                    f"{path} is a link; what asgrad moves and removes must not lie elsewhere. Put "
                    "in its place what it points to, or choose another name."
                )


def check_name(target: Path) -> None:
    """Refuse for a run a name that is kept for one that has not ended."""
    if target.name.endswith(_UNFINISHED):
        raise AsgradError(
            f"{target}: names that end in {_UNFINISHED} are for runs that have not ended; choose "
            "another name with --out, or go on with one by its own name: --resume "
            f"{quoted(final_path(target))}."
        )


def write_metadata(folder: Path, facts: dict[str, Any]) -> None:
    """Write run.json, with a checksum; a number that is not finite becomes null."""
    write_json(folder / METADATA, _without_nan(facts))


def _without_nan(value: Any) -> Any:
    """Return what JSON can hold."""
    if isinstance(value, dict):
        return {name: _without_nan(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_without_nan(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def write_config(folder: Path, config: dict[str, Any]) -> None:
    """Write the configuration, and with which files of the user's it is to be read.

    Its last line tells one that is whole from one that was cut.
    """
    text = to_toml({**config, WITH: {**config.get(WITH, {}), **plugin_files()} or None})
    write_text(folder / CONFIG, f"{text}{_WHOLE}{zlib.crc32(text.encode()):08x}\n")


def check_config(folder: Path, command: str) -> Path:
    """Return the path of a run's configuration if it is as it was written; `command` wrote it."""
    path = folder / CONFIG
    kept = {
        "train": f"checkpoints=ag.Checkpoints({str(folder / 'checkpoints')!r})",
        "compare": f"out={str(final_path(folder))!r}",
    }
    way = f"It goes on without from Python: ag.{command}(..., {kept[command]}, resume=True)."
    if not path.is_file():
        raise AsgradError(f"run {folder} is damaged: it has no {CONFIG}. {way}")
    content = path.read_bytes().replace(b"\r\n", b"\n")  # as Git and Windows save texts
    text, mark, found = content.rpartition(_WHOLE.encode())
    if not mark or found.strip() != f"{zlib.crc32(text):08x}".encode():
        raise AsgradError(
            f"run {folder} is damaged: {CONFIG} is not what was written: it was cut or changed. "
            f"{way} With other settings {command} anew: asgrad {command} {quoted(path)} --out NAME."
        )
    return path


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Refuse a folder that another process works in, on systems that have such locks."""
    with locked(folder, wait=False) as held:
        if held is False:
            raise AsgradError(
                f"another process works in {folder}; wait until it ends, or choose another name "
                "with --out."
            )
        yield


def remove_unfinished(folder: Path, target: Path, parts: Collection[str]) -> None:
    """Remove the unfinished folder of a run that is written; what others put there goes to it.

    Where that fails the run is there all the same, and a warning says so.
    """
    if not folder.exists():
        return
    with warn_on_error(
        f"{target} is written, but {folder} could not be cleared away (take out of it what is "
        "yours, and remove it)"
    ):
        move_user_files(folder, target, parts)
        gone = folder.with_name(f".{folder.name}.old")  # at once, or it would look like a run
        shutil.rmtree(gone, ignore_errors=True)
        os.replace(folder, gone)
        shutil.rmtree(gone, ignore_errors=True)
