# mypy: allow-untyped-defs
"""Pure asynchronous SGD, optionally waiting for b gradients per step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, CompiledMethod, MethodInit, check_at_most
from asgrad.methods.batching import add_to_batch
from asgrad.methods.decisions import assign
from asgrad.methods.theorems import Theorem, smooth

_WAIT, _COUNT, _GATHERED = 0, 1, 2  # state: b, the arrival count, the arrived workers


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """After b arrivals, step with their mean and send those workers the new model."""
    state[_GATHERED + state[_COUNT]] = worker
    if add_to_batch(state, _WAIT, _COUNT, out):
        for i in range(state[_WAIT]):
            assign(out, state[_GATHERED + i])


@dataclass(frozen=True)
class Pure(CompiledMethod):
    """Pure asynchronous SGD applies each gradient on arrival and returns the new model.

    x_{t+1} = x_t − γ g_{i_t}(x_{π_t}), k_{t+1} = i_t, α_{t+1} = t + 1: the worker i_t that
    delivered receives the next job, at the new model. With `wait`, the server collects b gradients,
    steps with their mean, and sends the new model to those b workers.

    Stepsize: 20 L γ √(τ_max τ_C) ≤ 1. Rate: a√(τ_max τ_C) + (a σ²)^½ + ζ², with a = L F0 / T. On
    non-IID data it stalls at ζ², because fast workers contribute more often.

    Examples
    --------
    Two workers need 2 s and 5 s per gradient. Every arrival is a step.

    >>> import asgrad as ag
    >>> method = ag.methods.Pure()  # or "pure"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 5]), n_workers=2, steps=5)
    >>> trace.step_times.tolist()
    [2.0, 4.0, 5.0, 6.0, 8.0]

    Parameters
    ----------
    wait : int, 1 <= wait <= n_workers
        Gradients per step, b.

    References
    ----------
    Islamov, Safaryan, Alistarh: AsGrad, arXiv 2310.20452, Algorithms 2 and 3. Deviations: none.
    """

    wait: int = 1

    name: ClassVar[str] = "pure"
    open_membership: ClassVar[bool] = True
    reference: ClassVar[str] = "AsGrad, arXiv 2310.20452, Alg. 2 and 3"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2 / b", delay="τ_max", overlap="min(τ_max, τ_C / b)"),
        Theorem(
            "AsGrad, arXiv 2310.20452, Table 1",
            stepsize={
                "speed": "1 / (6 * L)",
                "delay": "b / (20 * L * sqrt(b * τ_max * τ_C))",
                "noise": "sqrt(F0 * b / (L * σ**2 * T))",
            },
            rate={
                "delay": "a * max(1, sqrt(τ_max * τ_C / b))",
                "noise": "sqrt(a * σ**2 / b)",
                "heterogeneity": "ζ**2",
            },
            conditions=("6 * L * γ <= 1", "20 * L * γ * sqrt(b * τ_max * τ_C) <= b"),
            up_to_constants=True,
        ),
        Theorem(
            "AsGrad, arXiv 2310.20452, Table 1, bounded gradients",
            stepsize={
                "delay": "1 / (30 * L * τ_C)",
                "noise": "sqrt(F0 / (L * σ**2 * T))",
                "drift": "(F0 / (L**2 * τ_C**2 * G**2 * T))**(1/3)",
            },
            rate={
                "delay": "a * τ_C",
                "noise": "sqrt(a * σ**2)",
                "drift": "(a * G * τ_C)**(2/3)",
                "heterogeneity": "ζ**2",
            },
            conditions=("30 * L * γ * τ_C <= 1", "b <= 1"),
            up_to_constants=True,
        ),
    )

    def __post_init__(self) -> None:
        check_integer("Pure", "wait", self.wait, minimum=1)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return b, the gradients per step, for use in the formulas of the convergence theorems."""
        return {"b": self.wait}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: one job per worker at x_0."""
        wait = check_at_most("Pure", "wait", self.wait, n_workers, "one job per worker")
        state = np.zeros(_GATHERED + wait, np.int64)
        state[_WAIT] = wait
        return MethodInit(state, np.arange(n_workers), _rule, 0)
