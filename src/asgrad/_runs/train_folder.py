"""Where a live run stands on disk, finished or not; nothing of it is lost, whatever ends it.

runs/NAME/             config.toml  trace/  metrics.parquet  model.safetensors  run.json
                       checkpoints/  tensorboard/
runs/NAME-unfinished/  config.toml  checkpoints/  tensorboard/   (until the run ends)
"""

from __future__ import annotations

import os
import shutil
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from asgrad._runs.config import TrainConfig
from asgrad._runs.folder import (
    CONFIG,
    MANIFEST,
    METADATA,
    METRICS,
    PIECES,
    RunKind,
    check_config,
    check_name,
    final_path,
    lock_folder,
    quoted,
    reject_symlinks,
    unfinished_path,
    write_config,
)
from asgrad._utils.files import (
    FolderKind,
    check_target,
    copy_folder,
    lock_until_exit,
    read_json,
    require_safetensors,
    write_error,
)
from asgrad._utils.registry import command_prefix
from asgrad.errors import AsgradError, AsgradWarning, describe_error, describe_read_failure
from asgrad.training.checkpoint import list_checkpoints
from asgrad.training.evaluation import OnEvaluation, chain_callbacks

MODEL, TRACE, CHECKPOINTS, LOGS = "model.safetensors", "trace", "checkpoints", "tensorboard"
KIND = "asgrad training"


def is_training(folder: Path) -> bool:
    """Return True if `folder` holds a finished training run, even if damaged."""
    return RunKind.TRAINING.is_at(folder)


TRAINING = FolderKind(
    "training run",
    is_training,
    (MANIFEST, CONFIG, METADATA, MODEL, LOGS, TRACE, METRICS, CHECKPOINTS),
)


def reject_unfinished_training(path: Path) -> None:
    """Raise if `path` is the name or the folder of a run that was not finished."""
    run = final_path(path)
    if is_unfinished_training(unfinished_path(run)):
        raise AsgradError(
            f"{run} was not finished; go on with it: {command_prefix()} train --resume {quoted(run)}."
        )


def is_unfinished_training(folder: Path) -> bool:
    """Say whether a folder holds an unfinished training."""
    if os.path.lexists(folder / PIECES):
        return False
    return (folder / CONFIG).is_file() or (folder / CHECKPOINTS).is_dir()


def _refuse_comparison(folder: Path) -> None:
    """Refuse to train in the folder of a comparison."""
    if os.path.lexists(folder / PIECES):
        raise AsgradError(
            f"{folder} is of a comparison that was not finished; choose another name with --out."
        )


def read_metadata(folder: Path) -> dict[str, Any]:
    """Read run.json.

    Raises
    ------
    AsgradError
        If it is damaged.
    """
    try:
        return read_json(folder / METADATA)
    except (OSError, ValueError, RecursionError) as error:
        way = ""
        if list_checkpoints(folder / CHECKPOINTS):
            way = f" Its checkpoints are there: {command_prefix()} train --resume {quoted(folder)}."
        text = f"run {folder} {describe_read_failure(error)}: {METADATA}: {describe_error(error)}.{way}"
        raise AsgradError(text) from error


def check_training(path: str | Path) -> None:
    """Refuse, before any work is done, a run that could not be written in the end.

    Raises
    ------
    AsgradError
        Also if there is another run of that name, finished or not: it may have cost days.
    """
    require_safetensors()
    target, folder = check_target(path, TRAINING, overwrite=True), unfinished_path(path)
    check_name(target)
    _refuse_comparison(folder)
    if list_checkpoints(folder / CHECKPOINTS):
        raise AsgradError(
            f"{folder} holds a run that was not finished: go on with --resume {quoted(path)}, "
            "remove it, or choose another name with --out."
        )
    if is_training(target):
        raise AsgradError(
            f"{target} holds a run already: go on with --resume {quoted(path)}, remove it, or "
            "choose another name with --out."
        )


def resume_training(path: str | Path, options: dict[str, Any]) -> TrainConfig:
    """Return the configuration of the run at `path`, ready to go on.

    `options` are new limits, which take the place of all that the run had, and where files are now.

    Raises
    ------
    AsgradError
        If there is no such run, or nothing from which it can go on.
    """
    target = final_path(Path(path))  # its unfinished folder may be named as well
    folder = unfinished_path(target)
    kept = folder / CHECKPOINTS
    if not is_unfinished_training(folder) and not is_training(target):
        reject_unfinished_training(target)
        raise AsgradError(f"no training run of asgrad at {target}; nothing to resume.")
    _refuse_comparison(folder)
    check_target(target, TRAINING, overwrite=True)
    damaged = any(kept.glob("damaged-*"))
    if is_training(target) and not list_checkpoints(kept) and not damaged:
        if not list_checkpoints(target / CHECKPOINTS):
            raise AsgradError(f"{target} holds no checkpoint to go on from; it stays as it is.")
        folder = target
    if damaged and not list_checkpoints(kept):
        raise AsgradError(
            f"{target} cannot be resumed: all its checkpoints are damaged; they stand in {kept}. "
            f"Remove {folder} to train anew."
        )
    ends = "steps", "until_time", "target"
    if options.keys() & set(ends):  # at what has ended it before it would end at once
        options = {**dict.fromkeys(ends), **options}
    return TrainConfig.read(check_config(folder, "train"), {**options, "out": str(target)})


@contextmanager
def open_training(config: TrainConfig, resume: bool) -> Iterator[Path]:
    """Give the folder of a run that begins or goes on; it vanishes if the run is refused.

    A finished run that goes on stays as it is: its continuation begins with a copy.
    """
    folder = unfinished_path(config.out)
    reject_symlinks(TRAINING.parts, folder, Path(config.out))
    is_new = not is_unfinished_training(folder)
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise write_error(str(folder), error) from error
    before = list[Path]()
    with lock_folder(folder):
        try:
            try:
                if not resume:  # again: another process may have ended one of that name
                    check_training(config.out)
                write_config(folder, config.model_dump())
                if resume:
                    _copy_finished(Path(config.out), folder)
            except OSError as error:
                raise write_error(str(folder), error) from error
            before += list_checkpoints(folder / CHECKPOINTS)
            yield folder
        except AsgradError:
            if is_new and list_checkpoints(folder / CHECKPOINTS) == before:
                for name in (CHECKPOINTS, LOGS):
                    for path in (folder / name, _being_copied(folder, name)):
                        shutil.rmtree(path, ignore_errors=True)
                with suppress(OSError):  # somebody else has put something there
                    (folder / CONFIG).unlink(missing_ok=True)
                    for path in made:
                        path.rmdir()
            raise


def folder_guard(
    folder: Path,
    config: TrainConfig,
    on_evaluation: OnEvaluation | None,
    on_step: Callable[[int, float], None] | None,
) -> OnEvaluation:
    """Return an `on_evaluation` that sees to it that the run's folder stays one to go on from.

    If somebody removes it under the run, it is made again: checkpoints alone would not do.
    `on_step` is told of the last step before each evaluation.
    """

    def look(step: int, now: float, *_: float) -> None:
        if not (folder / CONFIG).exists():
            text = f"{folder} was removed while the run goes on; it is made again."
            with suppress(OSError, AsgradWarning):  # the next checkpoint warns if it cannot be
                folder.mkdir(parents=True, exist_ok=True)
                lock_until_exit(folder, is_new=True)  # the lock went with the old one
                write_config(folder, config.model_dump())
                warnings.warn(text, AsgradWarning, stacklevel=1)
        if on_step and step > 0:
            on_step(step - 1, now)

    return chain_callbacks(look, on_evaluation)


def _copy_finished(target: Path, folder: Path) -> None:
    """Begin the continuation of a finished run, unless it has begun; the checkpoints come last."""
    if list_checkpoints(folder / CHECKPOINTS):
        return
    for name in (LOGS, CHECKPOINTS):
        if (target / name).is_dir():
            copy = _being_copied(folder, name)
            for left in (copy, folder / name):
                shutil.rmtree(left, ignore_errors=True)
            copy_folder(target / name, copy)
            os.replace(copy, folder / name)


def _being_copied(folder: Path, name: str) -> Path:
    """Return where a folder in `folder` stands while it is copied."""
    return folder / f".{name}.writing"
