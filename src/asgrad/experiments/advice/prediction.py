"""Theoretical time predictions, calibrated by two constants measured on the problem.

Without delays, SGD with batches of b gradients reaches a target in K = A + B/b steps. A is the
number of steps that no batch size can save, and B the number of gradients needed to average out the
noise. Both follow from the step counts at two batch sizes. Used in the papers' formulas in place of
worst-case constants such as σ², they give times for this particular problem.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.theorems import Constants
from asgrad.theory import asynchrony_gain
from asgrad.times import AnyTimes
from asgrad.trace import Trace

_MAX_STEPS = 1e15
_MAX_JOBS = 100_000  # per simulation


@dataclass(frozen=True)
class StepComplexity:
    """The constants A and B of the step count K = A + B/b needed to reach a target.

    Attributes
    ----------
    rounds : float
        A, the steps needed at any batch size.
    gradients : float
        B, the additional gradients needed, however they are batched.
    """

    rounds: float
    gradients: float

    @classmethod
    def fit(cls, n_single: float, n_batched: float, batch: int) -> StepComplexity:
        """Fit the step count K = A + B/b to measurements at two batch sizes b.

        Reaching the target took `n_single` steps with b = 1, and `n_batched` steps with b =
        `batch`.
        """
        if batch == 1:
            return cls(1.0, max(n_single - 1.0, 0.0))
        gradients = (n_single - n_batched) * batch / (batch - 1)
        gradients = min(max(gradients, 0.0), n_single - 1.0)
        return cls(n_single - gradients, gradients)

    def ideal_time(self, speeds: np.ndarray, leaves: np.ndarray | float = math.inf) -> float:
        """Return the seconds to the target if no gradient were stale and no worker idle.

        The workers must deliver A + B gradients in total, and the fastest worker needs A of them in
        sequence. `speeds` holds each worker's seconds per gradient, and `leaves` the time at which
        it leaves permanently.
        """
        leaves = np.broadcast_to(leaves, speeds.shape)
        order = np.argsort(leaves)
        # After k departures: the gradients of the departed, and the total rate of the others.
        by_departed = np.cumsum(leaves[order] / speeds[order])[:-1]
        rates = np.cumsum(1.0 / speeds[order][::-1])[::-1]
        finish_times = (self.rounds + self.gradients - np.append(0.0, by_departed)) / rates
        return max(self.rounds * float(speeds.min()), float(finish_times.max()))

    def rounds_lower_bound(self, diameter: int, n_workers: int) -> float:
        """Return A·D + B/n, the worst-case rounds of decentralized methods up to a constant factor.

        This is Lu and De Sa's L F0 D/ε² + L F0 σ²/(n ε⁴) (`ag.theory.rounds_lower_bound`) with the
        measured A and B, D = `diameter` and n = `n_workers`.
        """
        return self.rounds * diameter + self.gradients / n_workers

    def gain(self, speeds: np.ndarray) -> float:
        """Return the theoretical maximum speed-up of asynchrony over `m-sync` on IID data.

        `speeds` holds each worker's seconds per gradient. The formula's batch size S is the ratio
        `gradients` / `rounds`, above which larger batches save few steps.
        """
        return asynchrony_gain(speeds, max(1, math.ceil(self.gradients / self.rounds)))

    def predicted_time(
        self, recipe: str, trace: Trace, non_iid: bool, times: AnyTimes | None = None
    ) -> float:
        """Return the seconds to the target that a theorem's bound predicts; NaN if none applies.

        The theorem uses its own prescribed stepsize. Without delays it gives A + B/b steps.

        Parameters
        ----------
        recipe : str
            The recipe whose theorems are used.
        trace : Trace
            A run of the recipe, which gives the delays and the seconds per step.
        non_iid : bool
            Whether the workers' data differ.
        times : AnyTimes, optional
            Worker times in which workers may leave. If given, steps are converted to seconds by
            simulation, which gives infinity for a method that would wait forever.
        """
        # With ε = L = 1, the descent lemma needs 2 F0 steps, or 8 F0 σ²/b if noise dominates.
        constants = Constants(
            smoothness=1.0,
            variance=0.25 * self.gradients / self.rounds,
            heterogeneity=float(non_iid),
            f_start=0.5 * self.rounds,
            f_star=0.0,
        )
        method: Any = parse_recipe("advise", recipe).method

        def is_guaranteed(log_steps: float) -> bool:
            try:
                rates = method.rates(constants, round(math.exp(log_steps)), trace)
            except AsgradError:  # no theorem, or all need further constants
                return False
            return any(
                rate.holds and not rate.theorem.up_to_constants and float(rate) <= 1.0
                for rate in rates
            )

        low, high = 0.0, math.log(_MAX_STEPS)
        if not (trace.n_steps and is_guaranteed(high)):
            return math.nan
        while high - low > 1e-2:
            middle = 0.5 * (low + high)
            low, high = (low, middle) if is_guaranteed(middle) else (middle, high)
        if times is not None:
            return time_of_step(recipe, times, trace.n_workers, round(math.exp(high)))
        return math.exp(high) * trace.summary.end_time / trace.n_steps


def time_of_step(recipe: str, times: AnyTimes, n_workers: int, n_steps: int) -> float:
    """Return the time at which `recipe` completes `n_steps` steps; infinity if it never does.

    The run is simulated with `times` on `n_workers` workers. Beyond 100,000 jobs the time is
    extrapolated, unless the second half of the simulated time had no step.
    """
    try:
        trace = simulate(recipe, times, n_workers=n_workers, steps=n_steps, jobs=_MAX_JOBS)
    except AsgradError:  # the method waits for a worker that has left
        return math.inf
    if trace.n_steps >= n_steps:
        return trace.header.end_time
    latest = float(trace.step_times[-1]) if trace.n_steps else 0.0
    if 2 * latest < trace.header.end_time:
        return math.inf
    return latest * n_steps / trace.n_steps
