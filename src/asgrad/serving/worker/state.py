"""The state that a worker's loop and its exchange with the server both use."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from asgrad.serving.messages import RunStatus

if TYPE_CHECKING:
    from torch import Tensor

    from asgrad.serving.worker.batches import DataMonitor
    from asgrad.serving.worker.gradient_correction import GradientCorrection
    from asgrad.serving.worker.rate_tracker import RateTracker
    from asgrad.serving.worker.replica import Replica


@dataclass(frozen=True)
class JoinOptions:
    """The keyword arguments of `join`."""

    address: str | None
    name: str
    timeout: float
    samples_per_step: int | None
    reseed: bool
    total_steps: int | None = None


@dataclass
class RunView:
    """What a worker knows about the run. Under DDP, all ranks get a copy of rank 0's, as JSON."""

    done: bool = False
    index: int = -1
    server_step: int = 0
    seed_key: int = 0
    """The number of this worker's admission, which is unique in the run."""
    status: RunStatus = field(default_factory=RunStatus)
    progress: float = 0.0
    n_resets: int = 0
    """Number of times that the optimizers' state was reset."""


class JobCounts:
    """The training that the next update will report."""

    def __init__(self) -> None:
        self.total_steps = 0
        """All steps since the worker joined."""
        self.unconfirmed_steps = 0
        """Steps of the last update, until the model that contains them is loaded."""
        self.reset()

    def reset(self) -> None:
        """Forget the training since the last update, because it was sent or discarded."""
        self.steps = 0
        self.samples = 0
        self.overlapped_steps = 0
        """Steps taken before the current job's model arrived, unless jobs are paced."""
        self.overlapped_seconds = 0.0
        self.metrics: dict[str, list[float | Tensor]] = defaultdict(list)

    @property
    def unsent_steps(self) -> int:
        """All steps since the last update."""
        return self.overlapped_steps + self.steps

    def average_metrics(self) -> dict[str, float]:
        """Return the mean of each logged metric."""
        return {name: math.fsum(map(float, v)) / len(v) for name, v in self.metrics.items()}


@dataclass
class WorkerState:
    """The parts of a worker that exist before it connects, and on every rank."""

    options: JoinOptions
    replica: Replica
    data: DataMonitor
    rates: RateTracker
    correction: GradientCorrection
    run: RunView = field(default_factory=RunView)
    counts: JobCounts = field(default_factory=JobCounts)

    def add_steps(self, n_steps: int) -> None:
        """Count local steps, and their samples if the number per step is fixed."""
        self.counts.steps += n_steps
        self.counts.total_steps += n_steps
        self.counts.samples += n_steps * (self.options.samples_per_step or 0)

    @property
    def is_budget_spent(self) -> bool:
        """Whether the run reaches its budget once the server has counted this worker's steps."""
        return self._estimate_progress() + self.run.status.progress_per_step / 2 >= 1

    def update_progress(self) -> None:
        """Add the steps that the server has not counted yet to its progress."""
        self.run.progress = min(1.0, max(self.run.progress, self._estimate_progress()))

    def _estimate_progress(self) -> float:
        status = self.run.status
        n_steps = self.counts.unconfirmed_steps + self.counts.unsent_steps
        return status.progress + n_steps * status.progress_per_step

    def observe_rate(self) -> None:
        """Record the optimizers' current learning rate."""
        self.rates.observe(self.replica.optimizers)
