"""Summing gradients on arrival, for methods whose step is their weighted mean."""

from __future__ import annotations

from dataclasses import dataclass, field

from asgrad.training.server.updates import ModelUpdater
from asgrad.training.workers.base import Job


@dataclass
class RunningMean:
    """Accumulates the weighted gradients of the next step, whose total weight is not known yet.

    The sum is stored as the gradient of the first job. The server's memory therefore does not grow
    with the number of workers, and checkpoints store the sum like any pending gradient.
    `engine.replay.weighted_means` rounds in the same way.
    """

    updater: ModelUpdater
    sums: bool = False
    """If False, every job keeps its gradient, as a correction or a delay-adaptive rule requires."""
    _first: Job | None = None
    _total_weight: float = 0.0

    def apply(self, job: Job, weight: float) -> None:
        """Add the gradient of `job` with its unnormalized `weight`."""
        if not self.sums:
            return
        self.restore(job, weight)
        first = self._first or job
        g = job.gradient
        job.gradient = None
        assert g is not None
        first.gradient = self.updater.accumulate(first.gradient, weight, g)

    def restore(self, job: Job, weight: float) -> None:
        """Count the weight of a job whose gradient is already in the sum, in order of arrival."""
        self._first = self._first or job
        self._total_weight += weight

    def get_weight(self, job: Job, normalized: float) -> float:
        """Return the weight with which the step uses the gradient of `job`.

        That is 1 / total weight for the job that holds the sum, and `normalized` for any other.
        """
        if not self.sums or job is not self._first:
            return normalized
        total = self._total_weight
        self._first = None
        self._total_weight = 0.0
        return 1.0 / total


@dataclass
class DeferredMean(RunningMean):
    """The mean of a subclass of `TimedRounds`, whose hooks may scale the weights.

    A trace has only normalized weights, so a replay cannot know the scaled ones. The gradients
    therefore wait for the step. It rounds as in the base class unless a weight has changed.
    """

    by_samples: bool = False
    _pending: list[tuple[Job, float]] = field(default_factory=list)

    def apply(self, job: Job, weight: float) -> None:
        """Keep `job` and its unnormalized `weight` until the step."""
        self.restore(job, weight)

    def restore(self, job: Job, weight: float) -> None:
        """Keep a job that still has its gradient, in order of arrival."""
        self._pending.append((job, weight))
        self._total_weight += weight

    def get_weight(self, job: Job, normalized: float) -> float:
        """Sum the step's gradients into that of its first `job`, and return the sum's weight."""
        if not self._pending:
            return normalized
        jobs = [other for other, _ in self._pending]
        shares = [weight * (1.0 / self._total_weight) for _, weight in self._pending]
        weights = [float(other.samples or other.work) if self.by_samples else 1.0 for other in jobs]
        scale = 1.0 / sum(weights)
        if [weight * scale for weight in weights] != shares:
            weights = shares
            scale = 1.0
        total = None
        for other, weight in zip(jobs, weights, strict=True):
            assert other.gradient is not None
            total = self.updater.accumulate(total, weight, other.gradient)
            other.gradient = None
        job.gradient = total
        self._pending = []
        self._total_weight = 0.0
        return scale
