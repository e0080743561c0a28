# mypy: allow-untyped-defs
"""Random asynchronous SGD, optionally waiting for b gradients per step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.kernels import compiled
from asgrad.kernels.random import Purpose, below, stream_key
from asgrad.methods.base import RULE, CompiledMethod, MethodInit, check_at_most, check_jobs
from asgrad.methods.batching import add_to_batch
from asgrad.methods.decisions import assign
from asgrad.methods.theorems import Theorem, random_assignment, smooth

# State layout: the random stream's key and position (as `below` expects), n, b, the arrival count.
_N, _WAIT, _COUNT = 2, 3, 4


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """After b arrivals, step with their mean and assign b jobs to uniformly random workers."""
    if add_to_batch(state, _WAIT, _COUNT, out):
        for _ in range(state[_WAIT]):
            assign(out, below(state, state[_N]))


@dataclass(frozen=True)
class Random(CompiledMethod):
    """Random asynchronous SGD assigns each job to a uniformly random worker, even a busy one.

    x_{t+1} = x_t − γ g_{i_t}(x_{π_t}), k_{t+1} ~ U[n], α_{t+1} = t + 1. With `wait`, the server
    collects b gradients, steps with their mean, and assigns b jobs at the new model to
    independently sampled workers. That variant is FedBuff with one local step.

    Stepsize (bounded gradients): 30 L τ_C γ ≤ 1. Rate: a τ_C + (a σ²)^½ + (a ζ²)^½ + (a τ_C G)^⅔,
    with a = L F0 / T. It converges on non-IID data, but jobs queue up at slow workers.

    Examples
    --------
    Both workers receive about half of the jobs, although one is nine times as fast.

    >>> import asgrad as ag
    >>> method = ag.methods.Random()  # or "random"
    >>> trace = ag.simulate(method, ag.times.Fixed([1, 9]), n_workers=2, steps=1000)
    >>> trace.summary.work_shares.round(1).tolist()
    [0.5, 0.5]

    Parameters
    ----------
    wait : int, 1 <= wait <= concurrency
        Gradients per step, b.
    concurrency : int >= 1, optional
        Number of initial jobs, each assigned to a uniformly random worker (Koloskova et al.,
        Algorithm 2). By default every worker gets one job (AsGrad).

    References
    ----------
    Islamov, Safaryan, Alistarh: AsGrad, arXiv 2310.20452, Algorithms 4 and 5; Koloskova, Stich,
    Jaggi, arXiv 2206.08307, Algorithm 2. Deviations: none.
    """

    wait: int = 1
    concurrency: int | None = None

    name: ClassVar[str] = "random"
    reference: ClassVar[str] = "AsGrad, arXiv 2310.20452, Alg. 4 and 5; arXiv 2206.08307, Alg. 2"
    favors_fast_workers: ClassVar[bool] = False
    any_worker: ClassVar[bool] = True
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2 / b", delay="τ_max", overlap="min(τ_max, τ_C / b)"),
        Theorem(
            "AsGrad, arXiv 2310.20452, Table 1",
            stepsize={
                "delay": "b / (30 * L * max(b, τ_C))",
                "noise": "sqrt(F0 * b / (L * σ**2 * T))",
                "heterogeneity": "sqrt(F0 * b / (L * ζ**2 * T))",
                "drift": "(F0 * b**2 / (L**2 * τ_C**2 * G**2 * T))**(1/3)",
            },
            rate={
                "delay": "a * τ_C",
                "noise": "sqrt(a * σ**2 / b)",
                "heterogeneity": "sqrt(a * ζ**2 / b)",
                "drift": "(a * G * τ_C / b)**(2/3)",
            },
            conditions=("30 * L * γ * max(b, τ_C) <= b", "ζ * wasted <= 0"),
            up_to_constants=True,
        ),
        random_assignment("Koloskova, Stich, Jaggi, arXiv 2206.08307, non-IID data"),
    )

    def __post_init__(self) -> None:
        check_integer("Random", "wait", self.wait, minimum=1)
        if self.concurrency is not None:
            check_integer("Random", "concurrency", self.concurrency, minimum=1)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return b, the gradients per step, for use in the formulas of the convergence theorems."""
        return {"b": self.wait}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: one job per worker, or `concurrency` random assignments."""
        concurrency = self.concurrency or n_workers
        check_at_most("Random", "wait", self.wait, concurrency, "the concurrency")
        check_jobs("Random", "concurrency", concurrency)
        key = stream_key(seed, Purpose.METHOD)
        state = np.array([key, 0, n_workers, self.wait, 0], np.int64)
        if self.concurrency is None:
            workers = np.arange(n_workers)
        else:
            workers = np.array([below(state, n_workers) for _ in range(concurrency)], np.int64)
        return MethodInit(state, workers, _rule, 0)
