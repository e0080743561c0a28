# mypy: allow-untyped-defs
"""The delay-adaptive stepsize of Koloskova, Stich and Jaggi."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_choice, check_integer, check_positive
from asgrad.kernels import compiled
from asgrad.methods.parts.stepsizes.base import FACTOR, Stepsize, require_smoothness
from asgrad.methods.theorems import Theorem, adaptive

_STALE = ("shrink", "drop", "scale")
_SCALE = _STALE.index("scale")
_HINT = "smoothness=... (as in koloskova:smoothness=10), or use koloskova:scale, which needs none"


@compiled(FACTOR)
def _factor(parameters, stepsize, delay):
    """Return the stepsize multiplier: 1 up to the concurrency τ_C, and smaller or 0 beyond it.

    For a longer delay τ, it is min{1, 1/(4 L τ γ)}, 0 or τ_C/τ, in the order of `_STALE`.
    """
    smoothness, concurrency, stale = parameters[0], parameters[1], parameters[2]
    if delay <= concurrency:
        return 1.0
    if stale == _SCALE:
        return concurrency / delay
    if stale != 0:
        return 0.0
    return min(1.0, 1.0 / (4.0 * smoothness * delay * stepsize))


@dataclass(frozen=True)
class Koloskova(Stepsize):
    """The delay-adaptive rule of Koloskova et al. shrinks or drops gradients with delay > τ_C.

    η_t = η if τ_t <= τ_C. Otherwise the paper allows any η_t in [0, min{η, 1/(4 L τ_t)}).

    This removes τ_max from the rate, which is O(σ²/ε² + τ_C/ε) for η of order 1/(L τ_C). As the
    authors note, it biases the model toward fast workers on non-IID data.

    Examples
    --------
    With two workers, τ_C = 2. The slow worker's gradient arrives after three steps, and does not
    move the model.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Koloskova(stale="drop")  # or "koloskova:stale=drop"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=2)  # f(x) = x
    >>> trace = ag.simulate(("pure", rule), ag.times.Fixed([2, 7]), n_workers=2, steps=5)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 1.0, 1.0, 0.0, 1.0]

    Parameters
    ----------
    stale : "shrink", "drop" or "scale"
        Treatment of delays above τ_C: use min{η, 1/(4 L τ_t)}, ignore the gradient, or use
        η τ_C/τ_t. Only "shrink" needs L. "drop" can lose a factor of order n: if one of n workers
        is three times as fast as the others, it ignores the gradients of all others.
    concurrency : int >= 1, optional
        Delay threshold τ_C. Defaults to the trace's concurrency or, in a training run, to the
        number of initial jobs.
    smoothness : float > 0, optional
        Smoothness constant L. Defaults to the problem's.

    References
    ----------
    Koloskova, Stich, Jaggi, arXiv 2206.08307, Theorem 8. Deviations: "shrink" uses the upper end of
    the interval, which the paper excludes. "scale" is in the interval if η < 1/(4 L τ_C); the
    paper's own form without L is η/τ_t.
    """

    stale: str = "shrink"
    concurrency: int | None = None
    smoothness: float | None = None

    name: ClassVar[str] = "koloskova"
    reference: ClassVar[str] = "arXiv 2206.08307, Thm. 8"
    kernel: ClassVar = _factor
    theorems: ClassVar[tuple[Theorem, ...]] = tuple(
        adaptive(
            "Koloskova, Stich, Jaggi, arXiv 2206.08307, Theorem 8",
            "2 / (L * (1 + sqrt(1 + 8 * τ_C**2)))",
            reach=reach,
            spared=spared,
        )
        for reach, spared in (
            ("max(τ_C, 1 / (4 * L * γ))", "1 + 4 * L * γ * τ_C"),
            ("τ_C", "(τ_C + 1) / 2"),
            ("τ_C", "4 / 3"),  # the factor is at least 1 − τ/(4 τ_C)
        )
    )

    def __post_init__(self) -> None:
        check_choice("treatment of stale gradients", self.stale, _STALE)
        if self.concurrency is not None:
            check_integer("Koloskova", "concurrency", self.concurrency, minimum=1)
        if self.smoothness is not None:
            check_positive("Koloskova", "smoothness", self.smoothness)

    def applicable_theorems(self) -> tuple[Theorem, ...]:
        """Return the theorem for `stale`; none if the user set τ_C or L."""
        if self.concurrency is not None or self.smoothness is not None:
            return ()
        return (self.theorems[_STALE.index(self.stale)],)

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the kernel's parameters: L, τ_C and the index of `stale`."""
        smoothness = self.smoothness if self.stale == "shrink" else 1.0
        if smoothness is None:
            smoothness = require_smoothness("Koloskova", run["smoothness"], _HINT)
        stale = float(_STALE.index(self.stale))
        return np.array([smoothness, self.concurrency or run["concurrency"], stale])
