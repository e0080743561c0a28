"""Ringmaster ASGD: asynchronous SGD that refuses gradients older than a threshold."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag, check_integer
from asgrad.kernels import compiled
from asgrad.methods.ages import new_ages, next_younger, get_read_step
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, drop, restart, take_step
from asgrad.theorems import Theorem, smooth

_MAX_DELAY, _STOP, _N, _AGES = 0, 1, 2, 3  # state: R, whether stale jobs are stopped, n, ages


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Step with a gradient whose delay is below R, drop any other; stop jobs that reach R."""
    max_delay = state[_MAX_DELAY]
    fresh = step - read_step < max_delay
    if fresh:
        apply(out, 1.0)
        take_step(out)
        step += 1
    else:
        drop(out)
    assign(out, worker)
    if state[_STOP] == 0:
        return
    ages = state[_AGES:]
    oldest = next_younger(ages, state[_N])
    while oldest != state[_N] and step - get_read_step(ages, oldest) >= max_delay:
        if oldest != worker:  # whose job has just ended
            restart(out, oldest)
        oldest = next_younger(ages, oldest)


@dataclass(frozen=True)
class Ringmaster(CompiledMethod):
    """Ringmaster ASGD: step with every gradient whose delay is below R, ignore the others.

    At an arrival with delay δ = k − read step: if δ < R, x_{k+1} = x_k − γ g and the worker goes on
    at x_{k+1}; otherwise the gradient is dropped and the worker goes on at x_k. With `stop_stale` a
    running job is called off as soon as its delay reaches R, and its worker goes on at x_k.

    Optimal in time for non-convex problems where all workers hold the same data. Stepsize:
    γ = min{1/(2RL), ε/(4Lσ²)}, R = max(1, ⌈σ²/ε⌉). Any R consecutive steps take at most
    2 min_m H_m (1 + R/m) seconds for fixed worker times, H_m the harmonic mean of the m shortest.

    Parameters
    ----------
    max_delay : int >= 1, optional
        R. By default the number of workers.
    stop_stale : bool
        Stop stale jobs instead of waiting for them (Algorithm 5), gradients on their way as well.

    References
    ----------
    Maranjyan, Tyurin, Richtárik: Ringmaster ASGD, arXiv 2501.16168. Deviations: none.
    """

    max_delay: int | None = None
    stop_stale: bool = False

    name: ClassVar[str] = "ringmaster"
    reference: ClassVar[str] = "Ringmaster ASGD, arXiv 2501.16168"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        smooth("σ**2", delay="(R - 1)", overlap="min(R - 1, τ_C)"),
    )

    def __post_init__(self) -> None:
        check_flag("Ringmaster", "stop_stale", self.stop_stale)
        if self.max_delay is not None:
            check_integer("Ringmaster", "max_delay", self.max_delay, minimum=1)

    def defaults(self, n_workers: int) -> str:
        """Return what the parameters that were left open come to, empty where none was."""
        return (
            f"max_delay = R = {n_workers} (the number of workers)" if self.max_delay is None else ""
        )

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorems call the parameters."""
        return {"R": self.max_delay or n_workers}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening: every worker has a job at x_0."""
        state = np.array([self.max_delay or n_workers, self.stop_stale, n_workers], np.int64)
        if self.stop_stale:
            state = np.concatenate([state, new_ages(n_workers)])
        return MethodInit(state, np.arange(n_workers), _rule, 0, keeps_ages=self.stop_stale)
