"""Creating and resuming the folder of a training run, without data loss on any interruption.

::

    runs/NAME-unfinished/  config.toml  checkpoints/  tensorboard/   (while the run lasts)
    runs/NAME/             the same, and run.json  trace/  metrics.parquet  model.safetensors
"""

from __future__ import annotations

import os
import shutil
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from asgrad._compat.training_runs import detect_version
from asgrad._runs.config import TrainConfig
from asgrad._runs.folder import (
    CHECKPOINTS,
    CONFIG,
    MANIFEST,
    METADATA,
    METRICS,
    PIECES,
    RunKind,
    check_name,
    create_and_lock,
    final_path,
    find_missing_parents,
    format_resume_command,
    is_unfinished_training,
    quoted,
    read_run_json,
    reject_symlinks,
    unfinished_path,
    write_config,
)
from asgrad._runs.stored_config import check_stored_config, to_stored
from asgrad._utils.atomic_folders import FolderKind, check_target, copy_folder
from asgrad._utils.files import explain_write_errors, require_safetensors
from asgrad._utils.locks import lock_until_exit
from asgrad.errors import AsgradError, AsgradWarning, warn
from asgrad.trace.format_versions import TRAINING_FORMAT, Format, peek_json
from asgrad.training.checkpoint import list_checkpoints, load_metadata
from asgrad.training.evaluation_callback import OnEvaluation, chain_callbacks

MODEL, TRACE, LOGS = "model.safetensors", "trace", "tensorboard"
KIND = "asgrad training"


def warn_of_later_checkpoint(folder: Path, n_steps: int, hint: str) -> None:
    """Warn, with `hint`, if `folder` has a checkpoint beyond the `n_steps` steps of its trace."""
    for newest in list_checkpoints(folder / CHECKPOINTS)[-1:]:
        if (step := load_metadata(newest)["step"]) > n_steps:
            warn(f"{folder} has a checkpoint at step {step}, later than its trace; {hint}.")


def is_training(folder: Path) -> bool:
    """Return True if `folder` holds a finished training run, even if damaged."""
    return RunKind.TRAINING.is_at(folder)


TRAINING = FolderKind(
    "training run",
    is_training,
    (MANIFEST, CONFIG, METADATA, MODEL, LOGS, TRACE, METRICS, CHECKPOINTS),
)


def reject_unfinished_training(path: Path) -> None:
    """Raise with a resume hint if `path` names an unfinished training run or its working folder."""
    run = final_path(path)
    if is_unfinished_training(unfinished_path(run)):
        command = format_resume_command("train", run)
        raise AsgradError(f"{run} is unfinished; resume it with: {command}.")


def _reject_comparison(folder: Path) -> None:
    """Raise if `folder` is the working folder of a comparison."""
    if os.path.lexists(folder / PIECES):
        raise AsgradError(
            f"{folder} holds an unfinished comparison; choose another name with --out."
        )


def read_metadata(folder: Path, file_format: Format = TRAINING_FORMAT) -> dict[str, Any]:
    """Read run.json in `folder` as stored, without upgrading it.

    Raises
    ------
    AsgradError
        If the file is missing, damaged or from a newer release.
    """
    unverified = peek_json(folder / METADATA)
    file_format.reject_newer(f"run {folder}", unverified.get("schema_version"))
    has_no_checksum = "schema_version" not in unverified and detect_version(unverified) == 1
    try:
        return read_run_json(folder, bare=has_no_checksum)
    except AsgradError as error:
        if not list_checkpoints(folder / CHECKPOINTS):
            raise
        command = format_resume_command("train", folder)
        raise AsgradError(f"{error} Resume from its checkpoints with: {command}.") from error


def check_training(path: str | Path) -> None:
    """Check, before training starts, that a new run can be saved at `path`.

    Raises
    ------
    AsgradError
        If the folder is not writable or holds another run, finished or not. A run is never
        overwritten, because it may have taken days.
    """
    require_safetensors()
    target, folder = check_target(path, TRAINING, overwrite=True), unfinished_path(path)
    check_name(target)
    _reject_comparison(folder)
    if list_checkpoints(folder / CHECKPOINTS):
        raise AsgradError(
            f"{folder} holds an unfinished run: continue it with --resume {quoted(path)}, "
            "remove it, or choose another name with --out."
        )
    if is_training(target):
        raise AsgradError(
            f"{target} already holds a run: continue it with --resume {quoted(path)}, remove "
            "it, or choose another name with --out."
        )


def resume_training(path: str | Path, options: dict[str, Any]) -> TrainConfig:
    """Return the configuration with which to resume a training run.

    Parameters
    ----------
    path : str or Path
        The final or the working folder of the run.
    options : dict
        New locations of moved files, and new limits. Any new limit replaces all stored limits.

    Raises
    ------
    AsgradError
        If there is no run, or it has no usable checkpoint.
    """
    target = final_path(Path(path))  # `path` may name the unfinished folder
    folder = unfinished_path(target)
    checkpoints = folder / CHECKPOINTS
    if not is_unfinished_training(folder) and not is_training(target):
        reject_unfinished_training(target)
        raise AsgradError(f"no training run found at {target}; nothing to resume.")
    _reject_comparison(folder)
    check_target(target, TRAINING, overwrite=True)
    # Resuming does not need run.json, but replaces it.
    TRAINING_FORMAT.reject_newer(
        f"run {target}", peek_json(target / METADATA).get("schema_version")
    )
    damaged = any(checkpoints.glob("damaged-*"))
    if is_training(target) and not list_checkpoints(checkpoints) and not damaged:
        if not list_checkpoints(target / CHECKPOINTS):
            raise AsgradError(f"{target} has no checkpoint to resume from; it was left unchanged.")
        folder = target
    if damaged and not list_checkpoints(checkpoints):
        raise AsgradError(
            f"{target} cannot be resumed: all its checkpoints are damaged (see {checkpoints}). "
            f"Remove {folder} to train from scratch."
        )
    limits = "steps", "until_time", "target"
    if options.keys() & set(limits):  # the old limit would stop the run again at once
        options = {**dict.fromkeys(limits), **options}
    return TrainConfig.read(check_stored_config(folder, "train"), {**options, "out": str(target)})


@contextmanager
def open_training(config: TrainConfig, resume: bool) -> Iterator[Path]:
    """Lock and yield the working folder of the run `config`; remove it if the run is rejected.

    With `resume`, a finished run stays untouched, and training continues from a copy of it.
    """
    folder = unfinished_path(config.out)
    reject_symlinks(TRAINING.entries, folder, Path(config.out))
    is_new = not is_unfinished_training(folder)
    is_created = not folder.exists()
    before = list[Path]()
    with create_and_lock(folder, find_missing_parents(folder)):
        try:
            with explain_write_errors(folder):
                if not resume:  # check again under the lock: another process may have finished
                    check_training(config.out)
                write_config(folder, to_stored(config.model_dump(), folder))
                if resume:
                    _copy_finished(Path(config.out), folder)
            before += list_checkpoints(folder / CHECKPOINTS)
            yield folder
        except AsgradError:
            if is_new and list_checkpoints(folder / CHECKPOINTS) == before:
                for name in (CHECKPOINTS, LOGS):
                    for path in (folder / name, _copy_path(folder, name)):
                        shutil.rmtree(path, ignore_errors=True)
                with suppress(OSError):  # the folder contains other files
                    (folder / CONFIG).unlink(missing_ok=True)
                    if is_created:
                        folder.rmdir()
            raise


def make_folder_guard(
    folder: Path,
    config: TrainConfig,
    on_evaluation: OnEvaluation | None,
    on_step: Callable[[int, float], None] | None,
) -> OnEvaluation:
    """Return an evaluation callback that recreates the working folder if it was deleted.

    Checkpoints recreate only their own subfolder, but resuming also needs config.toml.

    Parameters
    ----------
    folder : Path
        The working folder.
    config : TrainConfig
        The settings to write again.
    on_evaluation : callable or None
        The user's callback, called afterward.
    on_step : callable or None
        Called before each evaluation with the last step and the current time.
    """

    def guard(step: int, now: float, *_: float) -> None:
        if not (folder / CONFIG).exists():
            message = f"{folder} was deleted during the run and has been recreated."
            with suppress(OSError, AsgradWarning):  # on failure, the next checkpoint warns
                folder.mkdir(parents=True, exist_ok=True)
                lock_until_exit(folder, is_new=True)  # the old lock was lost with the folder
                write_config(folder, to_stored(config.model_dump(), folder))
                warnings.warn(message, AsgradWarning, stacklevel=1)
        if on_step and step > 0:
            on_step(step - 1, now)

    return chain_callbacks(guard, on_evaluation)


def _copy_finished(target: Path, folder: Path) -> None:
    """Copy a finished run's logs and checkpoints to the working folder, unless it has checkpoints.

    Checkpoints are copied last, so their presence means that the copy is complete.
    """
    if list_checkpoints(folder / CHECKPOINTS):
        return
    for name in (LOGS, CHECKPOINTS):
        if (target / name).is_dir():
            copy = _copy_path(folder, name)
            for stale in (copy, folder / name):
                shutil.rmtree(stale, ignore_errors=True)
            copy_folder(target / name, copy)
            os.replace(copy, folder / name)


def _copy_path(folder: Path, name: str) -> Path:
    """Return the temporary path of a subfolder while it is being copied."""
    return folder / f".{name}.writing"
