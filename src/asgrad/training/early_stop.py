"""Early stopping when a metric no longer improves."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from asgrad.errors import AsgradError, check_choice, check_integer, check_positive

_MEASURES = {"loss": 1, "gradient_norm": 1, "test_loss": 1, "accuracy": -1}


class EarlyStop:
    """An `on_evaluation` callback for `train` that stops the run when a metric stops improving.

    Its state is not checkpointed: after a resume in a new process it sees only later evaluations.

    Parameters
    ----------
    measure : {"test_loss", "loss", "gradient_norm", "accuracy"} or callable, default "test_loss"
        Metric to monitor. A callable takes the model and returns a number, where lower is better.
    patience : int >= 1, default 5
        Number of consecutive evaluations without improvement after which the run stops.
    least : float >= 0, default 0.0
        A change must exceed this value to count as an improvement.

    Attributes
    ----------
    model : numpy.ndarray of shape (dim,) or None
        Best model so far.
    step : int
        Step of the best model, or −1 before the first evaluation.
    best : float
        Metric value of the best model.

    Raises
    ------
    AsgradError
        During the run, if the run does not compute the metric.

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
        self._min_delta = check_positive("EarlyStop", "least", least, zero=True)
        self.model: np.ndarray | None = None
        self.step, self.best, self._n_worse = -1, math.nan, 0

    def __repr__(self) -> str:
        """Show the options and the best value so far."""
        text = f"EarlyStop({self._measure!r}, patience={self._patience}, least={self._min_delta:g})"
        return text if self.model is None else f"<{text}: {self.best:.5g} at step {self.step}>"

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
        """Record an evaluation from `train`, and return True if the run should stop.

        Parameters
        ----------
        step, time : int, float
            The step and the time in seconds of the evaluation.
        loss, gradient_norm, accuracy, test_loss : float
            The metrics of `model`.
        model : numpy.ndarray of shape (dim,)
            The evaluated parameters.
        """
        metrics = {
            "loss": loss,
            "gradient_norm": gradient_norm,
            "test_loss": test_loss,
            "accuracy": accuracy,
        }
        if isinstance(self._measure, str):
            value, sign = metrics[self._measure], _MEASURES[self._measure]
        else:
            value, sign = float(self._measure(model)), 1
        if step == 0:  # a new run starts
            self.model, self._n_worse = None, 0
        if self.model is None and math.isnan(value):
            raise AsgradError(
                f"EarlyStop: {self._measure} must be measured in the run, got nan at the "
                "first evaluation. Choose another measure, or give the problem test data "
                "(for test_loss) or gradient_norm=True (for gradient_norm)."
            )
        if self.model is None or sign * (self.best - value) > self._min_delta:
            self.model, self.step, self.best, self._n_worse = model, step, value, 0
        else:  # NaN is never better
            self._n_worse += 1
        return self._n_worse >= self._patience
