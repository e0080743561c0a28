# mypy: allow-untyped-defs
"""TAIL-τ, a stepsize rule that ranks each delay among those observed early in the run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_positive
from asgrad.kernels import compiled
from asgrad.methods.parts.stepsizes.base import FACTOR, OBSERVE, StatefulStepsize

# The table is a histogram of the delays until the sampling window ends, and then holds the stepsize
# multiplier of each delay.
_AMPLITUDE, _FIRST, _END, _N_UPDATES, _TABLE = range(5)


@compiled(FACTOR)
def _factor(state, stepsize, delay):
    """Return TAIL-τ's stepsize multiplier for a delay, or 1 while delays are being sampled."""
    return 1.0 if state[_N_UPDATES] < state[_END] else state[min(_TABLE + delay, state.size - 1)]


@compiled(OBSERVE)
def _observe(state, stepsize, delay):
    """Add a delay to the histogram; after the last sample, convert it to stepsize multipliers."""
    if state[_N_UPDATES] == state[_END]:
        return False
    if state[_N_UPDATES] >= state[_FIRST]:
        state[min(_TABLE + delay, state.size - 2)] += 1
    state[_N_UPDATES] += 1
    if state[_N_UPDATES] < state[_END]:
        return True
    n_below, n_counted = 0.0, state[_END] - state[_FIRST]
    for i in range(_TABLE, state.size):
        count = state[i]
        state[i] = 1.0 + state[_AMPLITUDE] * (1.0 - 2.0 * n_below / n_counted)
        n_below += count
    return False


@dataclass(frozen=True)
class Tail(StatefulStepsize):
    """TAIL-τ raises the stepsize for unusually short delays and lowers it for unusually long ones.

    γ_t = γ (1 + A (1 − 2 F(τ))), where F(τ) is the fraction of delays strictly below τ. With n
    workers, F is estimated once, from the gradients numbered 10 n to 15 n − 1 in order of use, and
    γ_t = γ until then. Equal delays are not below each other, so if all delays are equal, the rule
    multiplies the stepsize by 1 + A.

    Examples
    --------
    The delays 0 to 4 are equally frequent, so F(τ) = τ/5. The last five steps use this estimate.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Tail(amplitude=0.5)  # or "tail:amplitude=0.5"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3, 4] * 4)
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[-6:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.5, 1.3, 1.1, 0.9, 0.7]

    Parameters
    ----------
    amplitude : float in [0, 1]
        The largest relative change A of the stepsize.

    References
    ----------
    Bäckström et al., ASAP.SGD, ICML 2022. The rule follows the authors' code. Deviations: if a step
    uses several gradients, each counts as one update.
    """

    amplitude: float = 1.0

    name: ClassVar[str] = "tail"
    reference: ClassVar[str] = "TAIL-τ in ASAP.SGD, ICML 2022"
    kernel: ClassVar = _factor
    observe: ClassVar = _observe

    def __post_init__(self) -> None:
        if not check_positive("Tail", "amplitude", self.amplitude, zero=True) <= 1:
            raise AsgradError(f"Tail: amplitude must lie in [0, 1], got {self.amplitude:g}.")

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the initial state: the amplitude, the sampling window, and an empty histogram."""
        n = int(run["n_workers"])
        # A delay in the window is below 15 n. The last element stands for all longer delays.
        return np.concatenate([[self.amplitude, 10 * n, 15 * n, 0], np.zeros(15 * n + 1)])
