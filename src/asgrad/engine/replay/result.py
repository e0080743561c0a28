"""What a replay comes to."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

import numpy as np

from asgrad.engine.replay.diagnostics import Views
from asgrad.errors import pluralize


class Status(StrEnum):
    """How a lane ended."""

    FINISHED = "finished"
    DIVERGED = "diverged"


@dataclass(frozen=True, eq=False)
class Result:
    """A replayed run, lane by lane; lanes are all pairs of a seed and a stepsize, seeds outermost.

    Attributes
    ----------
    stepsizes, seeds : numpy.ndarray
        float64 and int64 of shape (n_lanes,).
    status : list of Status
        "finished", or "diverged": at an evaluation a number was infinite or NaN, or ‖∇f‖ above
        1e8 · max(1, ‖∇f(x_0)‖); the lane was stopped and its metrics from there on are NaN. Where
        the problem does not evaluate ∇f, by |f| likewise; without evaluations, if the last model
        holds an infinite number or NaN.
    steps : numpy.ndarray
        int64 of shape (n_evaluations,): the evaluated models x_s.
    times : numpy.ndarray
        float64 of shape (n_evaluations,): when each came to be, in seconds.
    gradients : numpy.ndarray
        int64 of shape (n_evaluations,): gradients that workers had delivered by then.
    loss, gradient_norm, accuracy : numpy.ndarray
        float64 of shape (n_evaluations, n_lanes): f, ‖∇f‖ (NaN where the problem does not evaluate
        ∇f), and the share of correct predictions on the training data, or on the problem's test
        rows (NaN where there are no labels).
    test_loss : numpy.ndarray
        float64 of shape (n_evaluations, n_lanes): the loss on the problem's test rows, without a
        regulariser; NaN where it has none.
    models : numpy.ndarray
        float of shape (dim, n_lanes): the last models; for a diverged lane the first evaluated one
        that showed it.
    views : Views, optional
        How far workers' views were from the model, if that was asked for.
    """

    stepsizes: np.ndarray
    seeds: np.ndarray
    status: list[Status]
    steps: np.ndarray
    times: np.ndarray
    gradients: np.ndarray
    loss: np.ndarray
    gradient_norm: np.ndarray
    accuracy: np.ndarray
    test_loss: np.ndarray
    models: np.ndarray
    views: Views | None = None

    def __repr__(self) -> str:
        """What it is, in one line."""
        n_diverged = sum(status == Status.DIVERGED for status in self.status)
        return (
            f"<Result of {pluralize(self.stepsizes.size, 'lane')}, {n_diverged} diverged: dim "
            f"{len(self.models)}, {pluralize(self.steps.size, 'evaluation')} up to step "
            f"{max(self.steps, default=0)}>"
        )
