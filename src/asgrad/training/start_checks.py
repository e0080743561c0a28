"""Rejecting a training run that could not improve its model, before its workers start."""

from __future__ import annotations

from typing import Any

from asgrad.errors import AsgradError, warn
from asgrad.methods.parts.schedules import Cosine, LinearDecay
from asgrad.problems.remote_model import Remote
from asgrad.training.evaluation import evaluate_initial_model
from asgrad.training.resume import RunProgress
from asgrad.training.settings import TrainArguments


def check_initial_gradient(arguments: TrainArguments) -> None:
    """Raise if the initial model of a new run already meets its target."""
    target = arguments.criteria.target
    if target is None or isinstance(arguments.problem, Remote):  # it may need its workers
        return
    _, norm = evaluate_initial_model(arguments.problem, arguments.dtype, arguments.x0)
    if norm <= target:
        raise AsgradError(
            f"train: target must be below the initial gradient norm {norm:.3g}, got {target:g}. "
            "It is a gradient norm, not a loss or an accuracy; lower it, or remove it."
        )


def check_remaining_schedule(
    arguments: TrainArguments, n_steps: int, progress: RunProgress, n_gradients: int
) -> None:
    """Raise if a finished run is extended after its learning rate has decayed to 0.

    An interrupted run only causes a warning, so that it can still reach its limit.
    """
    schedule: Any = arguments.recipe.schedule
    if type(schedule) not in (Cosine, LinearDecay) or schedule.least > 0:
        return
    criteria = arguments.criteria
    is_over = (
        n_steps >= criteria.steps
        or n_gradients >= criteria.gradients
        or progress.n_arrived >= criteria.jobs
        or progress.elapsed >= criteria.until_time
    )
    unit = schedule.by or "steps"
    # A checkpoint does not count the gradients that were used, but each step uses at least one.
    if is_over or (progress.elapsed if unit == "seconds" else n_steps) < schedule.length:
        return
    text = (
        f"train: the schedule ended after {schedule.length:,g} {unit}, so further steps "
        "have a learning rate of 0. To train on, start a new run with a longer length, or from "
        "this model with x0=checkpoints.model."
    )
    if progress.has_met_limit:
        raise AsgradError(text)
    warn(text)
