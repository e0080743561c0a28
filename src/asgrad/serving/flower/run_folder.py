"""Loading and verifying the folder of an `ag.Flower` run."""

from __future__ import annotations

from pathlib import Path

from asgrad._runs.folder import CHECKPOINTS
from asgrad._runs.kind import RunKind
from asgrad.errors import AsgradError
from asgrad.problems.remote_model import FINAL_ARRAYS_FILE, Remote
from asgrad.trace import Trace
from asgrad.training.checkpoint import digest, list_checkpoints, load_checkpoint
from asgrad.training.run_folder import load_latest_trace
from asgrad.training.verification import verify_stored_updates

FLOWER = RunKind("flower", "ag.Flower run", any_folder=True)
_RESUME_HINT = (
    "resume it with start(..., resume=True) once a node is connected; steps=0 only writes "
    "the results"
)


def load_flower_trace(folder: Path) -> Trace:
    """Load the trace of the Flower run in `folder`; warn if a checkpoint is newer."""
    return load_latest_trace(FLOWER, folder, _RESUME_HINT)


def verify_flower_run(folder: Path) -> int:
    """Check the final model of the Flower run in `folder` against a replay; return its step."""
    trace = load_flower_trace(folder)
    for state, head in map(load_checkpoint, list_checkpoints(folder / CHECKPOINTS)):
        if head["step"] == trace.n_steps:
            problem, model, settings = Remote.of_run(folder), state["models"][-1], head["settings"]
            return verify_stored_updates(
                trace,
                problem,
                settings["stepsize"],
                {trace.n_steps: digest(model)},
                folder / FINAL_ARRAYS_FILE,
                {name: name for name in problem.arrays(model.reshape(-1))},
                settings["dtype"],
            )[-1]
    raise AsgradError(f"verify: {folder} has no checkpoint of step {trace.n_steps} to compare.")
