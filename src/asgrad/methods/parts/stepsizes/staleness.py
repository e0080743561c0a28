# mypy: allow-untyped-defs
"""Staleness weighting: stepsize rules that depend only on the delay."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer, check_positive
from asgrad.kernels import compiled
from asgrad.methods.parts.stepsizes.base import FACTOR, Stepsize


@compiled(FACTOR)
def _polynomial(parameters, stepsize, delay):
    """Return the stepsize multiplier (delay + 1)^−power."""
    return (delay + 1.0) ** -parameters[0]


@compiled(FACTOR)
def _hinge(parameters, stepsize, delay):
    """Return the stepsize multiplier: 1 up to `max_delay`, then 1/(slope · excess delay + 1)."""
    slope, max_delay = parameters[0], parameters[1]
    return 1.0 if delay <= max_delay else 1.0 / (slope * (delay - max_delay) + 1.0)


@compiled(FACTOR)
def _fleet(parameters, stepsize, delay):
    """Return FLeet's stepsize multiplier exp(−β · delay)."""
    return np.exp(-parameters[0] * delay)


@dataclass(frozen=True)
class Polynomial(Stepsize):
    """FedAsync's polynomial staleness rule scales the stepsize by (delay + 1)^−a.

    γ_t = γ (τ + 1)^−a. FedBuff uses a = 1/2, and a = 1 is the INVERSE rule.

    Examples
    --------
    The stepsize is divided by τ + 1.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Polynomial(power=1)  # or "polynomial:power=1"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3])
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 0.5, 0.333, 0.25]

    Parameters
    ----------
    power : float >= 0
        Exponent a.

    References
    ----------
    Xie, Koyejo, Gupta, arXiv 1903.03934; FedBuff, arXiv 2106.06639. Deviations: none.
    """

    power: float = 0.5

    name: ClassVar[str] = "polynomial"
    reference: ClassVar[str] = "FedAsync, arXiv 1903.03934"
    kernel: ClassVar = _polynomial

    def __post_init__(self) -> None:
        check_positive("Polynomial", "power", self.power, zero=True)

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the exponent `power` as the kernel's parameter array."""
        return np.array([float(self.power)])


@dataclass(frozen=True)
class Hinge(Stepsize):
    """FedAsync's hinge staleness rule reduces the stepsize only for delays above a threshold.

    γ_t = γ if τ <= b, and γ_t = γ/(a (τ − b) + 1) otherwise.

    Examples
    --------
    Delays up to 2 keep the full stepsize. The delays 3 and 4 divide it by 2 and 3.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Hinge(slope=1, max_delay=2)  # or "hinge:slope=1,max_delay=2"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3, 4])
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 1.0, 1.0, 0.5, 0.333]

    Parameters
    ----------
    slope : float > 0
        Rate a at which the penalty grows with the delay.
    max_delay : int >= 0
        Largest delay b that is not penalized.

    References
    ----------
    Xie, Koyejo, Gupta, arXiv 1903.03934, whose experiments use a = 10, b = 4. Deviations: none.
    """

    slope: float = 10.0
    max_delay: int = 4

    name: ClassVar[str] = "hinge"
    reference: ClassVar[str] = "FedAsync, arXiv 1903.03934"
    kernel: ClassVar = _hinge

    def __post_init__(self) -> None:
        check_positive("Hinge", "slope", self.slope)
        check_integer("Hinge", "max_delay", self.max_delay, minimum=0)

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return `slope` and `max_delay` as the kernel's parameter array."""
        return np.array([float(self.slope), float(self.max_delay)])


@dataclass(frozen=True)
class Fleet(Stepsize):
    """FLeet's staleness rule reduces the stepsize exponentially with the delay.

    γ_t = γ exp(−β τ), with β = (2/τ_θ) ln(1 + τ_θ/2). The factor equals 1/(τ + 1) at τ = τ_θ/2.
    Compared with `Polynomial(power=1)`, it penalizes smaller delays less and larger delays more.

    Examples
    --------
    Here β = ln 2, so each step of delay halves the stepsize.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Fleet(threshold=2)  # or "fleet:threshold=2"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3])
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 0.5, 0.25, 0.125]

    Parameters
    ----------
    threshold : float > 0, optional
        Staleness threshold τ_θ, in steps. Defaults to the number of workers plus 1.

    References
    ----------
    FLeet, arXiv 2006.07273. Deviations: τ_θ is fixed instead of being a percentile of the observed
    delays, and FLeet's boost for rare labels is omitted.
    """

    threshold: float | None = None

    name: ClassVar[str] = "fleet"
    reference: ClassVar[str] = "FLeet, arXiv 2006.07273"
    kernel: ClassVar = _fleet

    def __post_init__(self) -> None:
        if self.threshold is not None:
            check_positive("Fleet", "threshold", self.threshold)

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the exponential decay rate β, derived from `threshold`, as the kernel's array."""
        threshold = run["n_workers"] + 1.0 if self.threshold is None else self.threshold
        return np.array([2.0 / threshold * math.log1p(threshold / 2.0)])
