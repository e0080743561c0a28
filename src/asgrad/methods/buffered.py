"""A buffer of K arrivals, as in FedBuff: whoever has delivered goes on at once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, CompiledMethod, MethodInit, check_at_most
from asgrad.methods.decisions import assign
from asgrad.methods.gather import gather
from asgrad.theorems import Theorem, smooth

_SIZE, _COUNT = 0, 1  # state: K, arrivals since the last step


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Gather K arrivals for a step; the worker, or who has waited longest, goes on at once."""
    gather(state, _SIZE, _COUNT, out)
    assign(out, worker)


@dataclass(frozen=True)
class Buffered(CompiledMethod):
    """Buffered asynchronous SGD: K arrivals make a step, and nobody waits for it.

    x_{k+1} = x_k − (γ/K) Σ g(x_{r_j}; ξ_j) over the K arrivals since step k, whatever models they
    read. Other than in `pure:wait=b`, whose b workers wait for the step, a worker begins its next
    job at once, at the model that is current when it delivers. The delay counts steps.

    For noisy gradients of many workers, whose mean makes a better step than each alone. With
    unequal data fast workers are heard more often; with little noise `Pure` takes K steps instead.

    Parameters
    ----------
    size : int >= 1
        K. It may exceed the number of workers: a worker may deliver several gradients of a step.
    concurrency : int >= 1, optional
        The most jobs in flight, by default one a worker. With fewer, who delivers waits until all
        that wait already have had their turn. Who goes away leaves its job to the first of
        them, and waits behind the last when it is back.

    References
    ----------
    Nguyen et al.: FedBuff, arXiv 2106.06639, Algorithm 1 with one local step. Deviations: the
    clients are those that deliver, not drawn anew; the weights by the delay are a stepsize rule.
    """

    size: int = 10
    concurrency: int | None = None

    name: ClassVar[str] = "buffered"
    reference: ClassVar[str] = "FedBuff, arXiv 2106.06639"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2 / K", delay="τ_max", overlap="min(τ_max, (τ_C + K - 1) / K)"),
    )

    def __post_init__(self) -> None:
        check_integer("Buffered", "size", self.size, minimum=1)
        if self.concurrency is not None:
            check_integer("Buffered", "concurrency", self.concurrency, minimum=1)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorems call the parameters."""
        return {"K": self.size}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening: the first workers have a job at x_0."""
        at_work = self.concurrency or n_workers
        check_at_most("Buffered", "concurrency", at_work, n_workers, "one job a worker")
        state = np.array([self.size, 0], np.int64)
        return MethodInit(state, np.arange(at_work), _rule, 0, takes_turns=at_work < n_workers)
