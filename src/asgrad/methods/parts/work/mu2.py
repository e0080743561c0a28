"""Robust asynchronous μ²-SGD: double momentum with a weighted median."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad.errors import check_flag, check_fraction, check_positive
from asgrad.methods.parts.work.estimator import Estimator
from asgrad.methods.parts.work.running_median import get_record_size, update_medians

_MAX_SORTED = 64  # workers; the heaps triple the memory of the table


@track_defaults("beta")
@dataclass(frozen=True)
class RobustMu2(Estimator, HasDefaults):
    """Robust μ²-SGD steps with a weighted median of momenta, which tolerates Byzantine workers.

    Worker i sends d_i ← ∇_i(x) + (1 − β)(d_i − ∇_i(its previous x)), on one minibatch. D is the
    coordinate-wise median of every worker's latest d_i, weighted by its number of messages. A step
    sets w ← w − γ D and x ← α w + (1 − α) x. Alone, `mu2` means `pure+mu2`.

    Examples
    --------
    Two workers report the gradient 1, and a faulty one reports 1000. The step uses the median.

    >>> import asgrad as ag
    >>> work = ag.work.RobustMu2(mix=1)  # or "mu2:mix=1"
    >>> g = [[1.0], [1.0], [1000.0]]
    >>> problem = ag.Problem(gradient=lambda x, worker: g[worker], loss=sum, dim=1, n_workers=3)
    >>> trace = ag.simulate(("sync", work), "fixed", n_workers=3, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()
    [-1.0]

    Parameters
    ----------
    beta : float in [0, 1]
        Weight β of the new gradient.
    mix : float in (0, 1]
        Weight α of w in the next model.
    weighted : bool
        If False, all workers that have sent a message count equally.

    Notes
    -----
    Above 64 workers, the medians are updated in logarithmic time, which triples the table's memory.

    References
    ----------
    Dahan et al.: Weight for Robustness, arXiv 2501.09621. The rule and the defaults follow the
    authors' code, github.com/dahan198/asynchronous-fault-tolerant-ml, not the paper's text.
    Deviations: that code first collects a d_i from every worker; here the median covers those that
    have arrived. w is not stored: x moves by −γ m with m ← α D + (1 − α) m, which is the same for a
    constant γ.
    """

    beta: float = DefaultFloat(0.25)
    mix: float = 0.1
    weighted: bool = True

    name: ClassVar[str] = "mu2"
    reference: ClassVar[str] = "Weight for Robustness, arXiv 2501.09621"
    default_method = "pure"
    n = 2
    worker_state = ("d", "previous", "has_started")
    server_state: ClassVar[tuple[str, ...]] = ("table", "counts", "m")

    def __post_init__(self) -> None:
        check_fraction("RobustMu2", "beta", self.beta)
        check_fraction("RobustMu2", "mix", check_positive("RobustMu2", "mix", self.mix))
        check_flag("RobustMu2", "weighted", self.weighted)

    def shapes(self, dim: int, n_workers: int) -> dict[str, tuple[int, ...]]:
        """Return the shapes of a flag, and of `n_workers` messages of length `dim` and counts."""
        return {"has_started": (), "table": (n_workers, dim), "counts": (n_workers,)}

    def compute(self, job: Any) -> None:
        """Update and send d_i for one `job`."""
        d = job.gradient(job.x)
        if job.has_started:
            d += (1 - self.beta) * (job.d - job.gradient(job.previous))
        job.send(d)
        job.d = d
        job.previous = job.x
        job.has_started = True

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        """Store the `message` of one `job` in the `server`'s table."""
        server.table[job.worker] = message
        server.counts[job.worker] += 1
        return message

    def direction(self, server: Any, total: np.ndarray) -> np.ndarray:
        """Return the running mean m of the medians of the `server`'s table; `total` is unused."""
        server.m = self.mix * self._get_median(server) + (1 - self.mix) * server.m
        return server.m

    def _get_median(self, server: Any) -> np.ndarray:
        weights = server.counts if self.weighted else np.sign(server.counts)
        order = server.table.argsort(axis=0)
        middle = (weights[order].cumsum(axis=0) > weights.sum() / 2).argmax(axis=0)
        columns = np.arange(middle.size)
        return server.table[order[middle, columns], columns]

    def for_workers(self, n_workers: int) -> Any:
        """Return the estimator, with an incremental median if `n_workers` is large."""
        # A subclass may change the table.
        if n_workers <= _MAX_SORTED or type(self) is not RobustMu2:
            return self
        return _IncrementalMu2(self.beta, self.mix, self.weighted)


class _IncrementalMu2(RobustMu2):
    """`RobustMu2` with the same results, but without sorting the table in every step."""

    server_state = (*RobustMu2.server_state, "heaps", "median")

    def shapes(self, dim: int, n_workers: int) -> dict[str, tuple[int, ...]]:
        return super().shapes(dim, n_workers) | {"heaps": (dim, get_record_size(n_workers))}

    def receive(self, server: Any, message: np.ndarray, job: Any) -> np.ndarray:
        super().receive(server, message, job)
        cap = np.inf if self.weighted else 1.0
        update_medians(server.heaps, server.table, server.counts, cap, job.worker, server.median)
        return message

    def _get_median(self, server: Any) -> np.ndarray:
        return server.median
