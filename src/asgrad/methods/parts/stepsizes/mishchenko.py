# mypy: allow-untyped-defs
"""The delay-adaptive stepsizes of Mishchenko, Bach, Even and Woodworth."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_choice, check_positive
from asgrad.kernels import compiled
from asgrad.methods.parts.stepsizes.base import FACTOR, Stepsize, resolve_smoothness
from asgrad.methods.theorems import Theorem, adaptive, convex, strongly_convex

_SETTINGS = ("practical", "convex", "nonconvex", "heterogeneous", "strongly-convex")
_PRACTICAL, _STRONGLY = 0, 2


@compiled(FACTOR)
def _factor(parameters, stepsize, delay):
    """Return the stepsize multiplier for a delay, by the formula of the `Mishchenko` setting."""
    setting, n_workers = parameters[0], parameters[1]
    tau_plus = delay + 1.0
    if setting == _PRACTICAL:
        return n_workers / max(n_workers, tau_plus)
    scale, convexity, smoothness = parameters[2], parameters[3], parameters[4]
    bound = 1.0 / (scale * smoothness * tau_plus)
    if setting == _STRONGLY:
        bound *= np.exp(-convexity * tau_plus / (4.0 * n_workers * smoothness))
    return min(1.0, bound / stepsize)


@dataclass(frozen=True)
class Mishchenko(Stepsize):
    """The delay-adaptive rule of Mishchenko et al. scales the stepsize as 1/delay, capped at γ.

    With τ⁺ = τ + 1, the stepsize γ_t of each setting is:

    - practical (as in the authors' code): γ n / max(n, τ⁺)
    - convex and nonconvex: min{γ, 1/(4 L τ⁺)}
    - heterogeneous: min{γ, 1/(8 L τ⁺)}
    - strongly-convex: min{γ, exp(−μ τ⁺/(4 n L))/(4 L τ⁺)}

    The other terms in the paper's minima do not depend on the delay and are absorbed into γ. The
    rule is designed for `Pure`. On IID data, its rate depends on n but not on the delays.

    Examples
    --------
    With two workers, the stepsize is multiplied by min{1, 2/(τ + 1)}.

    >>> import asgrad as ag
    >>> rule = ag.stepsizes.Mishchenko()  # or "mishchenko"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=2)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3, 4], n_workers=2)
    >>> x = ag.replay(trace, problem, 1.0, recipe=rule).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 1.0, 0.667, 0.5, 0.4]

    Parameters
    ----------
    setting : str
        "practical", "convex", "nonconvex", "heterogeneous" or "strongly-convex".
    smoothness : float > 0, optional
        Smoothness constant L. Defaults to the problem's; unused by "practical".
    strong_convexity : float > 0, optional
        Strong convexity constant μ; required by "strongly-convex" and otherwise unused.

    References
    ----------
    Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638. Deviations: the last iterate is reported,
    instead of one sampled with probability proportional to the stepsizes.
    """

    setting: str = "practical"
    smoothness: float | None = None
    strong_convexity: float | None = None

    name: ClassVar[str] = "mishchenko"
    reference: ClassVar[str] = "arXiv 2206.07638"
    kernel: ClassVar = _factor
    theorems: ClassVar[tuple[Theorem, ...]] = (
        adaptive(
            "Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638, non-convex",
            "1 / (L * (1 + τ_C / 2))",
            reach="(1 / (4 * L * γ))",
            spared="1 + 4 * L * γ * τ_C",
        ),
        adaptive(
            "Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638, non-IID data",
            "1 / (L * (1 + τ_C / 2))",
            reach="(1 / (8 * L * γ))",
            spared="1 + 8 * L * γ * τ_C",
            same_data=False,
        ),
        adaptive(
            "Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638, practical form",
            "2 / (L * (1 + sqrt(1 + 8 * n * τ_C)))",
            reach="n",
            spared="1 + τ_C / n",
        ),
        convex("Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638, convex"),
        strongly_convex("Mishchenko, Bach, Even, Woodworth, arXiv 2206.07638, strongly convex"),
    )

    def __post_init__(self) -> None:
        check_choice("setting", self.setting, _SETTINGS)
        if self.smoothness is not None:
            check_positive("Mishchenko", "smoothness", self.smoothness)
        if self.strong_convexity is not None:
            check_positive("Mishchenko", "strong_convexity", self.strong_convexity)
        elif self.setting == "strongly-convex":
            raise AsgradError(
                "Mishchenko: setting 'strongly-convex' requires strong_convexity=..., got None."
            )

    def applicable_theorems(self) -> tuple[Theorem, ...]:
        """Return the theorems for `setting`; none if the user overrode the smoothness constant."""
        if self.smoothness is not None:
            return ()
        indices = {
            "convex": (3, 0),
            "nonconvex": (0,),
            "heterogeneous": (1,),
            "practical": (2,),
            "strongly-convex": (4,),
        }
        return tuple(self.theorems[index] for index in indices[self.setting])

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the assumed strong convexity μ_0, for use in the formulas of the theorems."""
        return {"μ_0": self.strong_convexity or 0.0}

    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the kernel's parameters: the setting, n, the factor on L τ⁺, μ and L."""
        if self.setting == "practical":
            return np.array([_PRACTICAL, run["n_workers"], 0.0, 0.0, 0.0])
        smoothness = resolve_smoothness("Mishchenko", self.smoothness, run)
        scale = 8.0 if self.setting == "heterogeneous" else 4.0
        kind = _STRONGLY if self.setting == "strongly-convex" else 1
        convexity = self.strong_convexity or 0.0
        return np.array([kind, run["n_workers"], scale, convexity, smoothness])
