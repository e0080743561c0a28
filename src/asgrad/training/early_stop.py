"""Ending a run that makes no progress any more."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from asgrad.errors import AsgradError, check_choice, check_integer, check_positive

_MEASURES = {"loss": 1, "gradient_norm": 1, "test_loss": 1, "accuracy": -1}


class EarlyStop:
    """An `on_evaluation` for `train` that ends a run once a measure has not improved for a while.

    In a process that goes on with a run it knows the evaluations from there on.

    Parameters
    ----------
    measure : "test_loss", "loss", "gradient_norm", "accuracy" or callable
        measure(model) → a number of your own, the lower the better.
    patience : int >= 1
        After so many evaluations in a row without a better one the run ends.
    least : float >= 0
        By how much a value must be better to count.

    Attributes
    ----------
    model : numpy.ndarray, optional
        The best model so far, of shape (dim,).
    step : int
        Its step; −1 before there is one.
    best : float
        Its measure.

    Raises
    ------
    AsgradError
        In the run, which ends, if there is no such measure in it.

    Examples
    --------
    >>> import asgrad as ag
    >>> from asgrad.training import EarlyStop
    >>> problem = ag.problems.Quadratic([1.0, 1.0], n_workers=2, noise=0.1)
    >>> stop = EarlyStop("gradient_norm", patience=3)
    >>> options = {"workers": ag.Virtual("linear"), "evaluate_every": 5}
    >>> run = ag.train(problem, "pure", 0.1, steps=10_000, on_evaluation=stop, **options)
    >>> str(run.status), run.trace.n_steps < 10_000
    ('callback', True)
    """

    def __init__(
        self,
        measure: str | Callable[[np.ndarray], float] = "test_loss",
        patience: int = 5,
        least: float = 0.0,
    ):
        self._measure = (
            measure if callable(measure) else check_choice("measure", measure, _MEASURES)
        )
        self._patience = check_integer("EarlyStop", "patience", patience, minimum=1)
        self._least = check_positive("EarlyStop", "least", least, zero=True)
        self.model: np.ndarray | None = None
        self.step, self.best, self._n_worse = -1, math.nan, 0

    def __repr__(self) -> str:
        """What it was asked for, and the best so far."""
        said = f"EarlyStop({self._measure!r}, patience={self._patience}, least={self._least:g})"
        return said if self.model is None else f"<{said}: {self.best:.5g} at step {self.step}>"

    def __call__(
        self,
        step: int,
        time: float,
        loss: float,
        gradient_norm: float,
        accuracy: float,
        test_loss: float,
        model: np.ndarray,
    ) -> bool:
        """Look at an evaluation; return whether the run is to end."""
        known = {
            "loss": loss,
            "gradient_norm": gradient_norm,
            "test_loss": test_loss,
            "accuracy": accuracy,
        }
        if isinstance(self._measure, str):
            found, sign = known[self._measure], _MEASURES[self._measure]
        else:
            found, sign = float(self._measure(model)), 1
        if step == 0:  # another run
            self.model, self._n_worse = None, 0
        if self.model is None and math.isnan(found):
            raise AsgradError(
                f"EarlyStop: {self._measure} must be measured in the run, got nan at its first "
                "evaluation; take another measure, or give the problem what it needs: test rows "
                "for test_loss, gradient_norm=True for the norm."
            )
        if self.model is None or sign * (self.best - found) > self._least:
            self.model, self.step, self.best, self._n_worse = model, step, found, 0
        else:  # NaN is never better
            self._n_worse += 1
        return self._n_worse >= self._patience
