"""Loading and verifying the folder of an `ag.Flower` run."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from asgrad._runs.folder import CHECKPOINTS, RunKind
from asgrad._utils.files import read_arrays
from asgrad.engine.replay import replay
from asgrad.errors import AsgradError
from asgrad.problems.remote_model import FINAL_ARRAYS_FILE, Remote
from asgrad.trace import Trace
from asgrad.trace.environment import describe_changes
from asgrad.trace.parquet import is_trace
from asgrad.training.checkpoint import digest, list_checkpoints, load_checkpoint
from asgrad.training.run_folder import TRACE, warn_of_later_checkpoint

_RESUME_HINT = (
    "resume it with start(..., resume=True) once a node is connected; steps=0 only writes "
    "the results"
)


def is_flower_run(folder: Path) -> bool:
    """Return True if `folder` holds a started `ag.Flower` run, even if damaged."""
    return RunKind.FLOWER.is_at(folder)


def load_flower_trace(folder: Path) -> Trace:
    """Load the trace of the Flower run in `folder`; warn if a checkpoint is newer than the trace.

    That happens when a resumed run was killed before it could write its trace.

    Raises
    ------
    AsgradError
        If the run has not written a trace.
    """
    if not is_trace(folder / TRACE):
        raise AsgradError(f"{folder} holds an unfinished ag.Flower run; {_RESUME_HINT}.")
    trace = Trace.load(folder / TRACE)
    warn_of_later_checkpoint(folder, trace.n_steps, _RESUME_HINT)
    return trace


def verify_flower_run(folder: Path) -> int:
    """Replay the Flower run in `folder` from the stored client updates, and check it bit for bit.

    Returns
    -------
    int
        The step whose model was compared, which is the last one.

    Raises
    ------
    AsgradError
        If the updates or the final checkpoint were not saved, or the models differ.
    """
    trace = load_flower_trace(folder)
    if trace.n_steps == 0:
        raise AsgradError(f"verify: {folder} has no steps to verify.")
    checkpoints = (load_checkpoint(path) for path in list_checkpoints(folder / CHECKPOINTS))
    last = next(
        (checkpoint for checkpoint in checkpoints if checkpoint[1]["step"] == trace.n_steps), None
    )
    if last is None:
        raise AsgradError(f"verify: {folder} has no checkpoint of step {trace.n_steps} to compare.")
    state, settings = last[0], last[1]["settings"]
    problem = Remote.of_run(folder)
    replayed = replay(trace, problem, settings["stepsize"], dtype=settings["dtype"], evaluations=0)
    if digest(replayed.models[:, 0]) != digest(state["models"][-1]):
        changes = describe_changes(trace.header.versions, trace.header.environment)
        hint = f"; the run was made with {changes}" if changes else ""
        raise AsgradError(
            f"verify: the model at step {trace.n_steps} differs from the replay{hint}."
        )
    saved = read_arrays(folder / FINAL_ARRAYS_FILE)
    for name, array in problem.arrays(replayed.models[:, 0]).items():
        if not np.array_equal(array, saved.get(name, np.nan), equal_nan=True):
            raise AsgradError(
                f"verify: {name!r} in {folder / FINAL_ARRAYS_FILE} differs from the replay."
            )
    return trace.n_steps
