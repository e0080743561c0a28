"""Creating, resuming and finalizing the folder of a comparison.

Each replay is saved as soon as it ends, so no result is recomputed however the process stops::

    runs/NAME-unfinished/  config.toml  run.json  pieces/    (while the comparison runs)
    runs/NAME/             config.toml  run.json  results.parquet  metrics.parquet  traces/ ...

Files that the user puts into the unfinished folder are moved to the final one.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from asgrad._runs.config import upgrade_config
from asgrad._runs.folder import (
    CONFIG,
    METADATA,
    PIECES,
    check_name,
    create_and_lock,
    final_path,
    find_missing_parents,
    format_resume_command,
    is_unfinished_training,
    quoted,
    reject_symlinks,
    reserve_default_name,
    unfinished_path,
)
from asgrad._runs.stored_config import check_stored_config
from asgrad._runs.toml import read_toml
from asgrad._utils.atomic_folders import check_target
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.storage.files import (
    COMPARISON,
    find_comparison,
    is_comparison,
    is_unfinished_comparison,
    read_comparison,
    read_comparison_metadata,
    read_results,
    trace_digests,
)
from asgrad.experiments.comparison.storage.writer import (
    WORKING_FILES,
    ComparisonWriter,
)

DEFAULT_FOLDER = "runs/compare"
"""The folder used when none is given; a number is appended if it exists."""


@contextmanager
def open_comparison(
    path: str | Path | None,
    *,
    config: dict[str, Any] | None = None,
    overwrite: bool = False,
    resume: bool = False,
) -> Iterator[ComparisonWriter]:
    """Lock the folder of a new or resumed comparison and yield its writer.

    A new folder is removed on exit if no result was computed.

    Parameters
    ----------
    path : str, Path or None
        The final folder; None picks a free name based on `DEFAULT_FOLDER`.
    config : dict, optional
        Command-line settings to store as config.toml.
    overwrite : bool
        Replace an existing comparison.
    resume : bool
        Continue an existing comparison, finished or not.

    Raises
    ------
    AsgradError
        If a run exists at `path` and neither flag is set, another process uses the folder, or it is
        not writable.
    """
    if resume and overwrite:
        raise AsgradError("compare: resume and overwrite cannot both be set; remove one of them.")
    new_parents = find_missing_parents(DEFAULT_FOLDER if path is None else path)
    target = reserve_default_name(DEFAULT_FOLDER, unfinished_path) if path is None else Path(path)
    if resume:
        target = final_path(target)  # `path` may name the unfinished folder
    working = unfinished_path(target)
    if path is not None:
        _check_folders(target, working, overwrite, resume)
    with create_and_lock(working, new_parents):
        from_cli = config is not None
        run = ComparisonWriter(
            target, working, resume, config, from_cli=from_cli, replaces=overwrite
        )
        run.was_unfinished = resume and is_unfinished_comparison(working)
        try:
            if path is not None:  # check again under the lock: another process may have finished
                _check_folders(target, working, overwrite, resume)
            if resume:
                run.metadata = read_comparison_metadata(find_comparison(target) or target)
                if run.metadata["schema_version"] == 1:
                    _prepare_v1_resume(run)
                run.replaces = bool(run.metadata.get("replaces"))
                # Do not reuse the results of a comparison that this one is overwriting.
                if not run.replaces:
                    run.finished = read_results(target, skip_damaged=True)
                run.cached = read_results(working, run.finished, skip_damaged=True)
                run.config = config or _read_first_config(working, target)
            yield run
        finally:
            if not run.was_unfinished and not any((working / PIECES).glob("*.parquet")):
                _remove_unused(working)


def _prepare_v1_resume(run: ComparisonWriter) -> None:
    """Prepare to resume a comparison of schema version 1, which stored no fingerprints or hashes.

    The trace hashes are computed here. The problem is known only from config.toml, so such a run
    can be resumed only from the command line.
    """
    if not run.from_cli:
        raise AsgradError(
            f"compare: {run.target} is from an earlier release and has no fingerprint to check "
            f"the problem against; use {format_resume_command('compare', run.target)} "
            f"if it has a {CONFIG}, or choose another folder."
        )
    run.metadata["played"] = trace_digests(read_comparison(run.target, {})["traces"])


def _read_first_config(*folders: Path) -> dict[str, Any] | None:
    """Return the settings from the first folder with a valid config.toml, or None."""
    for folder in folders:
        with suppress(AsgradError):  # missing or damaged
            path = check_stored_config(folder, "compare")
            return upgrade_config(path, read_toml(path))
    return None


def _remove_unused(working: Path) -> None:
    """Remove a working folder that holds no results."""
    if working.is_symlink() or is_unfinished_training(working):
        return  # not created by this comparison
    shutil.rmtree(working / PIECES, ignore_errors=True)
    with suppress(OSError):  # the folder contains other files
        for path in (working / CONFIG, working / METADATA, *working.glob(".*.writing")):
            path.unlink(missing_ok=True)
        working.rmdir()


def _check_folders(target: Path, working: Path, overwrite: bool, resume: bool) -> None:
    """Raise if writing to `target` would destroy data, or if there is nothing to resume."""
    check_name(target)
    check_target(target, COMPARISON, overwrite=True)  # an existing run gets a clearer error below
    reject_symlinks(WORKING_FILES, working)
    if is_unfinished_training(working):
        raise AsgradError(f"{working} holds an unfinished training run; choose another name.")
    is_unfinished = is_unfinished_comparison(working)
    if resume:
        if not is_unfinished and not is_comparison(target):
            raise AsgradError(f"no comparison found at {target}; nothing to resume.")
    elif not overwrite and (is_unfinished or is_comparison(target)):
        description = "an unfinished comparison" if is_unfinished else "a finished comparison"
        raise AsgradError(
            f"{target} holds {description}: continue it with --resume {quoted(target)} "
            "(resume=True), replace it with --overwrite (overwrite=True), or choose another "
            "name."
        )


def find_comparison_config(path: str | Path) -> Path:
    """Return the path of config.toml of the finished or unfinished comparison at `path`.

    Raises
    ------
    AsgradError
        If there is no comparison, or its config.toml is missing or damaged.
    """
    folder = find_comparison(final_path(Path(path)))
    if folder is None:
        raise AsgradError(f"no comparison found at {path}; nothing to resume.")
    read_comparison_metadata(folder)  # raises if it is damaged or has another format version
    if not (folder / CONFIG).is_file():
        raise AsgradError(
            f"the comparison at {path} has no {CONFIG} because it was started from "
            f"Python; resume it there with resume=True and out={str(path)!r}."
        )
    return check_stored_config(folder, "compare")


def reject_unfinished_comparison(path: Path) -> None:
    """Raise with a resume hint if `path` names an unfinished comparison or its working folder."""
    target = final_path(path)
    folder = unfinished_path(target)
    if not is_unfinished_comparison(folder):
        return
    n_pieces = len(list((folder / PIECES).glob("*.parquet")))
    raise AsgradError(
        f"{target} is unfinished, with {n_pieces} replays saved; resume it with: "
        f"{format_resume_command('compare', target)}."
    )
