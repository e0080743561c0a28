"""Base class of estimators whose jobs are a user's own local steps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    DefaultInt,
    HasDefaults,
    get_marked,
    track_defaults,
)
from asgrad._base.specs import is_given
from asgrad.errors import AsgradError, check_flag, check_integer, check_positive
from asgrad.methods.parts.work.estimator import Estimator
from asgrad.methods.parts.work.local_options import LocalOptions, has_epochs
from asgrad.methods.parts.work.local_steps import check_steps


@track_defaults("n", "stepsize")
@dataclass(frozen=True, kw_only=True)
class LocalEstimator(LocalOptions, Estimator, HasDefaults):
    """Base class of federated methods that change what a client computes.

    It is an `Estimator` whose `compute` takes `job.work` steps of size `self.stepsize`, with the
    minibatches ``job.gradient(y, k)``, and sends the model difference x − y. `Clients` sets its
    steps or epochs, and `compare` tunes its stepsize, as for the built-in local steps.

    Examples
    --------
    >>> import asgrad as ag
    >>> class ClippedSteps(ag.work.LocalEstimator):
    ...     def compute(self, job):
    ...         y = job.x
    ...         for k in range(job.work):
    ...             y = y - self.stepsize * job.gradient(y, k).clip(-0.1, 0.1)
    ...         job.send(job.x - y)
    >>> problem = ag.problems.Softmax("digits", n_workers=3, batch=100)
    >>> recipe = "fedavg", ClippedSteps(epochs=2)
    >>> trace = ag.simulate(recipe, "fixed", n_workers=3, steps=1, problem=problem)
    >>> problem.sample_counts.tolist(), trace.jobs.work[:3].tolist()
    ([599, 599, 599], [12, 12, 12])

    Parameters
    ----------
    n, stepsize, epochs, drop_last
        See `LocalSteps`.

    Notes
    -----
    A subclass that redeclares `stepsize` keeps that value instead of being tuned. The options
    `momentum`, `weight_decay` and `stepsize_decay` of `Clients` need a field of the same name,
    which `compute` must apply. Likewise, the μ of "fedprox" needs a field `proximal`.
    """

    n: int | Sequence[int] = DefaultInt(10)
    stepsize: float = DefaultFloat(0.01)
    epochs: int | None = None
    drop_last: bool = False

    default_method = "sync"
    pseudo_gradient = True
    _client_options = ("n", "stepsize", "epochs", "drop_last")
    # These are not fields, so `Clients` rejects them unless a subclass declares them.
    momentum = 0.0
    weight_decay = 0.0
    stepsize_decay = 1.0
    decay_trips = None

    def __post_init__(self) -> None:
        caller = type(self).__name__
        check_positive(caller, "stepsize", self.stepsize)
        object.__setattr__(self, "n", check_steps(caller, "n", get_marked(self, "n")))
        check_flag(caller, "drop_last", self.drop_last)
        if has_epochs(self):
            check_integer(caller, "epochs", self.epochs, minimum=1)
            if is_given(self, "n"):
                raise AsgradError(f"{caller}: give either epochs or a number of steps, got both.")

    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's local steps per job, int16 of shape (n_workers,)."""
        if has_epochs(self):
            return self._get_epoch_steps(n_workers)
        return super().gradients(n_workers)
