"""Loading the saved state from which a training run resumes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from asgrad._utils.files import require_safetensors
from asgrad.errors import AsgradError
from asgrad.training.checkpoint import Checkpoints, list_checkpoints, load_newest, lock_folder
from asgrad.training.evaluation import Evaluation, Metrics, pop_evaluations
from asgrad.training.event_log import LogChunk


@dataclass
class RunProgress:
    """The counters of a run. The field names are keys of the checkpoint's JSON metadata."""

    elapsed: float = 0.0
    n_arrived: int = 0
    n_refused: int = 0
    failures: list[str] = field(default_factory=list)
    due: float = math.nan
    """Time of the next evaluation, or NaN before the first."""
    evaluated: int = -1
    """Step of the last scheduled evaluation. The final evaluation of a run does not count."""
    workers: Mapping[str, object] | None = None
    """State that the workers' session needs on resume."""


class SavedRun(NamedTuple):
    """The contents of the checkpoint to resume from. For a new run, only `settings` is filled."""

    settings: dict[str, Any]
    progress: RunProgress
    evaluations: list[Evaluation]
    metrics: Metrics
    digests: dict[str, str]
    segments: list[list[Any]]
    arrays: dict[str, np.ndarray]
    event_log: list[LogChunk]


def load_saved_run(
    checkpoints: Checkpoints | None, settings: dict[str, Any], resume: bool, event_dtype: np.dtype
) -> SavedRun:
    """Load the newest checkpoint if `resume`; otherwise check that the folder contains none."""
    if checkpoints is not None:
        require_safetensors()
        with lock_folder(checkpoints.folder):  # a half-written checkpoint would look damaged
            pass
    if not resume:
        if checkpoints is not None and list_checkpoints(checkpoints.folder):
            raise AsgradError(
                f"train: {checkpoints.folder} holds the checkpoints of another run. Pass "
                "resume=True or choose another folder."
            )
        return SavedRun(settings, RunProgress(), [], {}, {}, [], {}, [])
    if checkpoints is None:
        raise AsgradError("train: resume=True requires checkpoints=ag.Checkpoints(folder).")
    arrays, event_log, metadata = load_newest(checkpoints.folder, settings, event_dtype)
    digests = metadata["facts"].pop("digests")
    return SavedRun(
        metadata["settings"] | settings, RunProgress(**metadata["facts"]), *pop_evaluations(arrays),
        digests, metadata["journal"], arrays, event_log,
    )  # fmt: skip
