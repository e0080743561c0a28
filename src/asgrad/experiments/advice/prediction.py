"""What theory says of these workers once its two constants are measured on the problem.

Without delays, K = A + B/b steps of b gradients reach a target: A rounds that nothing saves, and
B gradients that average the noise away. Both follow from how many steps two batches take. Put into
the papers' formulas they say in seconds of this problem what constants such as σ², the largest
anywhere, say for the worst one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.recipes import parse_recipe
from asgrad.theorems import Constants
from asgrad.theory import asynchrony_gain
from asgrad.times import AnyTimes
from asgrad.trace import Trace

_MOST_STEPS = 1e15
_MOST_JOBS = 100_000  # of a simulation


@dataclass(frozen=True)
class StepComplexity:
    """What a target asks for.

    Attributes
    ----------
    rounds : float
        A, steps that are needed however many gradients each of them averages.
    gradients : float
        B, gradients that are needed beside them, however they are shared out.
    """

    rounds: float
    gradients: float

    @classmethod
    def of(cls, n_single: float, n_batched: float, batch: int) -> StepComplexity:
        """Return A and B from the steps that single gradients take, and batches of some size."""
        if batch == 1:
            return cls(1.0, max(n_single - 1.0, 0.0))
        gradients = (n_single - n_batched) * batch / (batch - 1)
        gradients = min(max(gradients, 0.0), n_single - 1.0)
        return cls(n_single - gradients, gradients)

    def least_time(self, speeds: np.ndarray, leaves: np.ndarray | float = math.inf) -> float:
        """Return the least seconds to expect: if no gradient were stale, and nobody waited.

        The workers have to deliver A + B gradients, and the fastest A of them one after the other.
        `speeds` are seconds a gradient of every worker, `leaves` when each goes for good.
        """
        leaves = np.broadcast_to(leaves, speeds.shape)
        order = np.argsort(leaves)
        # When k have gone: what these have delivered, and how fast the others are.
        given = np.cumsum(leaves[order] / speeds[order])[:-1]
        rates = np.cumsum(1.0 / speeds[order][::-1])[::-1]
        delivered = (self.rounds + self.gradients - np.append(0.0, given)) / rates
        return max(self.rounds * float(speeds.min()), float(delivered.max()))

    def least_rounds(self, diameter: int, n_workers: int) -> float:
        """Return the rounds that workers without a server need on the hardest f, up to a factor.

        A D + B/n: Lu and De Sa's L F0 D/ε² + L F0 σ²/(n ε⁴), `ag.theory.least_rounds`, with A and B
        as they were measured.
        """
        return self.rounds * diameter + self.gradients / n_workers

    def gain(self, speeds: np.ndarray) -> float:
        """Return how many times faster than `m-sync` asynchrony can be on equal data, by theory."""
        return asynchrony_gain(speeds, max(1, math.ceil(self.gradients / self.rounds)))

    def predicted_time(
        self, recipe: str, trace: Trace, differ: bool, times: AnyTimes | None = None
    ) -> float:
        """Return the seconds in which a theorem promises the target; NaN where none does.

        At the stepsize that the theorem asks for, with the delays of `trace`, and at its pace; with
        `times`, where workers may go for good, when these have taken the steps: a method that waits
        for everybody may never do so. `differ` says whether the workers' data do. Without delays
        this is A + B/b steps.
        """
        # ε = L = 1: the descent lemma asks for 2 F0 steps, and for 8 F0 σ²/b where noise decides.
        constants = Constants(
            smoothness=1.0,
            variance=0.25 * self.gradients / self.rounds,
            heterogeneity=float(differ),
            f_start=0.5 * self.rounds,
            f_star=0.0,
        )
        method: Any = parse_recipe("advise", recipe).method

        def promises(log_steps: float) -> bool:
            try:
                rates = method.rates(constants, round(math.exp(log_steps)), trace)
            except AsgradError:  # no theorem, or none that does without other constants
                return False
            return any(
                rate.holds and not rate.theorem.up_to_constants and float(rate) <= 1.0
                for rate in rates
            )

        least, most = 0.0, math.log(_MOST_STEPS)
        if not (trace.n_steps and promises(most)):
            return math.nan
        while most - least > 1e-2:
            middle = 0.5 * (least + most)
            least, most = (least, middle) if promises(middle) else (middle, most)
        if times is not None:
            return time_of_step(recipe, times, trace.n_workers, round(math.exp(most)))
        return math.exp(most) * trace.summary.end_time / trace.n_steps


def time_of_step(recipe: str, times: AnyTimes, n_workers: int, n_steps: int) -> float:
    """Return when a method has taken so many steps; infinity if it never has.

    What comes after very many jobs is taken to go on at their pace, unless the last half of the
    time has passed without a step.
    """
    try:
        trace = simulate(recipe, times, n_workers=n_workers, steps=n_steps, jobs=_MOST_JOBS)
    except AsgradError:  # it waits for a worker that is gone
        return math.inf
    if trace.n_steps >= n_steps:
        return trace.header.end_time
    latest = float(trace.step_times[-1]) if trace.n_steps else 0.0
    if 2 * latest < trace.header.end_time:
        return math.inf
    return latest * n_steps / trace.n_steps
