"""The folder that a run on a federation leaves, as the commands read it."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from asgrad._runs.folder import RunKind
from asgrad._runs.train_folder import CHECKPOINTS, TRACE
from asgrad._utils.files import read_arrays
from asgrad.engine.replay import replay
from asgrad.errors import AsgradError, mention
from asgrad.problems.remote import LAST, Remote
from asgrad.trace import Trace
from asgrad.trace.parquet import is_trace
from asgrad.training.checkpoint import digest, list_checkpoints, load_checkpoint, load_metadata

_WAY_ON = (
    "start(..., resume=True) goes on with it once a node is there, with steps=0 only to write it"
)


def is_flower_run(folder: Path) -> bool:
    """Return True if `folder` holds a started `ag.Flower` run, even if damaged."""
    return RunKind.FLOWER.is_at(folder)


def load_flower_trace(folder: Path) -> Trace:
    """Read the trace; warn if the run has gone on since, and was killed.

    Raises
    ------
    AsgradError
        If there is none.
    """
    if not is_trace(folder / TRACE):
        raise AsgradError(f"{folder} holds a run of ag.Flower that was not finished; {_WAY_ON}.")
    trace = Trace.load(folder / TRACE)
    for newest in list_checkpoints(folder / CHECKPOINTS)[-1:]:
        if (step := load_metadata(newest)["step"]) > trace.n_steps:
            mention(f"{folder} has gone on to step {step} since this was written; {_WAY_ON}.")
    return trace


def verify_flower_run(folder: Path) -> int:
    """Compute the run anew from what clients delivered; return the step whose bits were compared.

    Raises
    ------
    AsgradError
        If that was not kept, or a bit differs.
    """
    trace = load_flower_trace(folder)
    if trace.n_steps == 0:
        raise AsgradError(f"verify: {folder} must have taken a step, it took none.")
    kept = (load_checkpoint(path) for path in list_checkpoints(folder / CHECKPOINTS))
    last = next((found for found in kept if found[1]["step"] == trace.n_steps), None)
    if last is None:
        raise AsgradError(f"verify: {folder} has no checkpoint of step {trace.n_steps} to compare.")
    state, settings = last[0], last[1]["settings"]
    problem = Remote.of_run(folder)
    again = replay(trace, problem, settings["stepsize"], dtype=settings["dtype"], evaluations=0)
    if digest(again.models[:, 0]) != digest(state["models"][-1]):
        raise AsgradError(f"verify: the model at step {trace.n_steps} differs from the replay.")
    written = read_arrays(folder / LAST)
    for name, array in problem.arrays(again.models[:, 0]).items():
        if not np.array_equal(array, written.get(name, np.nan), equal_nan=True):
            raise AsgradError(f"verify: {name!r} in {folder / LAST} is not what the run came to.")
    return trace.n_steps
