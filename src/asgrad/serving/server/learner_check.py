"""Finds what a served run cannot do for a `Learner`, before any worker starts."""

from __future__ import annotations

import warnings
from typing import Any, cast

import numpy as np

from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods import Buffered, LocalSGD, Pure, Sync, TimedRounds
from asgrad.methods.parts.work import Learner
from asgrad.methods.recipes import Recipe
from asgrad.serving.messages import Assignment
from asgrad.serving.served_model import Outline
from asgrad.serving.server.settings import ServeSettings
from asgrad.serving.worker.hooked_learner import HookedLearner, UnsupportedHook
from asgrad.serving.worker.loop_learner import LearnerSettings

_TRIAL_SIZE = 256  # values of the model on which the hooks are tried


def check_served_learner(recipe: Recipe, settings: ServeSettings, n_workers: int) -> None:
    """Raise if `recipe` has a learner that the workers' loops cannot run with these `settings`."""
    if not isinstance(learner := recipe.work, Learner):
        return
    method = recipe.method
    has_one_job = isinstance(method, Buffered | LocalSGD | Pure | Sync | TimedRounds)
    conflicts = [
        (bool(learner.sent), "gets only the model, but has sent state; use ag.train"),
        (
            not has_one_job,
            "cannot undo or queue the jobs of a loop, so its method must be rounds, local-sgd, "
            f"buffered, pure or sync, got {method.label}",
        ),
        (settings.overlap, "has its own overlap, got --overlap (overlap=); omit that option"),
        (
            settings.decay > 0,
            "forms its own messages, got --decay (decay=); lower the loop's rate with "
            "worker.follow instead",
        ),
    ]
    for is_given, rule in conflicts:
        if is_given:
            raise AsgradError(f"serve: the learner {type(learner).__name__} {rule}.")
    if is_builtin(type(learner)):
        return
    try:
        with warnings.catch_warnings(action="ignore"):
            _try_jobs(recipe.fitted(_TRIAL_SIZE, (), n_workers), settings.stepsize, n_workers)
    except UnsupportedHook:
        raise
    except Exception:  # the hooks may need the real model; a worker then reports the error
        return


class _TrialModel:
    """Stands in for the `OwnModel` of a loop."""

    def __init__(self) -> None:
        self.x = np.ones(_TRIAL_SIZE)
        self.y = self.x.copy()

    def read(self) -> np.ndarray:
        return self.y.copy()

    def write(self, y: np.ndarray) -> None:
        self.y[:] = y


def _try_jobs(recipe: Recipe, stepsize: float, n_workers: int) -> None:
    """Run a worker's first job, and then one with early steps, on a small model."""
    learner, model = cast(Any, recipe.work), _TrialModel()
    outline = Outline(_TRIAL_SIZE, ((_TRIAL_SIZE,),), [], n_workers)
    worker = HookedLearner(LearnerSettings(learner, outline, stepsize), None, model, 0, 0)
    is_timed = isinstance(recipe.method, TimedRounds)
    work = 4 if is_timed else int(learner.gradients(n_workers)[0])
    for step in range(2):
        n_steps = 0
        while worker.may_train(n_steps, is_answered=n_steps >= 2):
            model.y *= 0.9
            n_steps += 1
        worker.start(Assignment(None, [], {}, step, steps=work, seconds=float(is_timed)), n_steps)
        while n_steps < work + is_timed:  # a timed job has other steps than it was assigned
            model.y *= 0.9
            n_steps += 1
            worker.advance(n_steps)
        worker.finish(n_steps)
