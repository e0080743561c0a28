# mypy: allow-untyped-defs
"""MindTheStep, a stepsize rule that counteracts the implicit momentum of asynchrony."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.kernels import compiled, inlined
from asgrad.methods.parts.stepsizes.base import FACTOR, OBSERVE, StatefulStepsize

# `_NEXT` is the number of updates at the next estimate. Four interleaved tables follow.
_CAP, _FIRST, _NEXT, _LAST, _N_UPDATES, _FACTORS, _COUNTS, _LOG_WEIGHTS, _OFFSETS = range(9)
_STRIDE = 4
_DEFAULT_MAX_DELAY, _MAX_DELAY = 150, 10**7
_BISECTIONS = 100


@compiled(FACTOR)
def _factor(state, stepsize, delay):
    """Return the stepsize multiplier for a delay, or 0 if the delay exceeds `max_delay`."""
    factors = state[_FACTORS::_STRIDE]
    return factors[delay] if delay < factors.size else 0.0


@inlined
def _rescale(state, stepsize):
    """Normalize the per-delay stepsize multipliers so that they average 1 over observed delays.

    They are set to min(cap, c w(τ)), where w(τ) is MindTheStep's weight of delay τ and c is found
    by bisection. The weights span hundreds of orders of magnitude, so the bisection is on
    logarithms.
    """
    factors, counts = state[_FACTORS::_STRIDE], state[_COUNTS::_STRIDE]
    log_weights, offsets = state[_LOG_WEIGHTS::_STRIDE], state[_OFFSETS::_STRIDE]
    cap, low, high = state[_CAP], 0.0, math.log(state[_CAP])  # w(0) = 1
    for delay in range(factors.size):
        factors[delay] = log_weights[delay] + np.log(max(0.0, 1.0 - offsets[delay] / stepsize))
        if factors[delay] > -np.inf:
            low, high = min(low, -factors[delay]), max(high, math.log(cap) - factors[delay])
    for _ in range(_BISECTIONS):
        middle, total = 0.5 * (low + high), 0.0
        for delay in range(factors.size):
            if counts[delay] > 0:
                total += counts[delay] * min(cap, np.exp(middle + factors[delay]))
        low, high = (middle, high) if total < state[_N_UPDATES] - state[_FIRST] else (low, middle)
    for delay in range(factors.size):
        factors[delay] = min(cap, np.exp(high + factors[delay]))


@compiled(OBSERVE)
def _observe(state, stepsize, delay):
    """Add a delay to the histogram, and renormalize the stepsize multipliers when that is due."""
    if state[_N_UPDATES] == state[_LAST]:
        return False
    counts = state[_COUNTS::_STRIDE]
    if state[_N_UPDATES] >= state[_FIRST] and delay < counts.size:
        counts[delay] += 1
    state[_N_UPDATES] += 1
    if state[_N_UPDATES] == state[_NEXT]:
        _rescale(state, stepsize)
        state[_NEXT] *= 2
    return state[_N_UPDATES] < state[_LAST]


@dataclass(frozen=True)
class MindTheStep(StatefulStepsize):
    """MindTheStep chooses the stepsize for each delay so as to cancel the momentum of asynchrony.

    γ_t = γ min(cap, c w(τ)), and 0 if τ > `max_delay`. For Poisson delays with mean λ and
    distribution function P, w(τ) = max(0, 1 − K P(τ − 1)/γ) τ!/λ^τ. K = 0 cancels the implicit
    momentum. Negative values are clamped to 0, which drops most gradients if K is far above γ.

    The scale c makes the mean of γ_t over the observed delays equal to γ, as far as the cap allows.
    With n workers, it is estimated after 15 n, 30 n, 60 n, … gradients, each time from all but the
    first 10 n. Before the first estimate, γ_t = γ for τ <= `max_delay`.

    Examples
    --------
    For the delays 0 to 4, w(τ) = τ!/2^τ is 1, 0.5, 0.5, 0.75 and 1.5. The last five steps use these
    values divided by their mean, 0.85.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.MindTheStep(mean_delay=2)  # or "mind-the-step:mean_delay=2"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3, 4] * 4)
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[-6:, 0]
    >>> (x[:-1] - x[1:]).round(2).tolist()  # the length of each step
    [1.18, 0.59, 0.59, 0.88, 1.76]

    Parameters
    ----------
    mean_delay : float > 0, optional
        The mean delay λ. Defaults to the number of workers.
    offset : float >= 0
        The constant K. The paper's experiment is reported to use 1.
    momentum : float > 0, optional
        If given, assume geometric delays with mean λ and aim for this implicit momentum μ:
        w(τ) = (μ/(1 − q))^τ with q = 1/(1 + λ). It cannot be combined with `offset`.
    cap : float >= 1
        The largest factor.
    max_delay : int >= 0, optional
        Gradients with a longer delay are dropped. Defaults to 150, or 3 λ if that is larger.
    estimates : int in [1, 40]
        Number of estimates of c, after which it is fixed.

    References
    ----------
    Bäckström et al., MindTheStep-AsyncPSGD. The Poisson rule follows a third party's
    implementation. Neither it nor the geometric rule was checked against the paper. Deviations: the
    clamping, the schedule of the estimates, and the default `max_delay` for λ > 50. The cap and the
    mean hold together, because rescaling capped factors could raise them without bound.
    """

    mean_delay: float | None = None
    offset: float = 0.0
    momentum: float | None = None
    cap: float = 5.0
    max_delay: int | None = None
    estimates: int = 8

    name: ClassVar[str] = "mind-the-step"
    reference: ClassVar[str] = "Bäckström et al., MindTheStep-AsyncPSGD"
    kernel: ClassVar = _factor
    observe: ClassVar = _observe

    def __post_init__(self) -> None:
        for name in ("mean_delay", "momentum"):
            if getattr(self, name) is not None:
                check_positive("MindTheStep", name, getattr(self, name))
        check_positive("MindTheStep", "offset", self.offset, zero=True)
        if not check_positive("MindTheStep", "cap", self.cap) >= 1:
            raise AsgradError(f"MindTheStep: cap must be at least 1, got {self.cap:g}.")
        if self.max_delay is not None:
            check_integer("MindTheStep", "max_delay", self.max_delay, minimum=0, maximum=_MAX_DELAY)
        check_integer("MindTheStep", "estimates", self.estimates, minimum=1, maximum=40)
        if self.offset and self.momentum is not None:
            raise AsgradError(
                "MindTheStep: offset (Poisson delays) cannot be combined with momentum (geometric "
                f"delays), got {self.offset:g} and {self.momentum:g}; remove one of them."
            )

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the initial state: the cap, when to renormalize, and the per-delay tables."""
        n = run["n_workers"]
        mean = self.mean_delay or n
        default = max(_DEFAULT_MAX_DELAY, int(min(3 * mean, _MAX_DELAY)))
        delays = np.arange(1.0 + (default if self.max_delay is None else self.max_delay))
        log_weights = np.cumsum(np.log(np.maximum(delays, 1))) - delays * math.log(mean)
        probabilities = np.exp(-mean - log_weights)
        offsets = self.offset * np.append(0.0, np.cumsum(probabilities[:-1]))
        if self.momentum is not None:
            log_weights = delays * (math.log(self.momentum) + math.log1p(mean) - math.log(mean))
        header = [self.cap, 10 * n, 15 * n, 15 * n * 2.0 ** (self.estimates - 1), 0]
        tables = np.column_stack(
            [np.ones_like(delays), np.zeros_like(delays), log_weights, offsets]
        )
        return np.append(header, tables)
