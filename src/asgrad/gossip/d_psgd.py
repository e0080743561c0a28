"""D-PSGD: a mean over the neighbours, and a step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from asgrad.gossip.base import Gossip, get_network, plain_step
from asgrad.theorems import Theorem


@dataclass(frozen=True)
class DPSGD(Gossip):
    """D-PSGD: X⁺ = W X − γ G(X), each worker's step beside its neighbours' mean.

    Workers send their models while they compute. Where their data differ their models end apart, by
    an amount that grows with γ: take `DSGT` or `DeTAG` then.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`.

    References
    ----------
    Lian et al., arXiv 1705.09056, Algorithm 1. Deviations: none.
    """

    name: ClassVar[str] = "d-psgd"
    strays_by_steps: ClassVar[bool] = True
    reference: ClassVar[str] = "arXiv 1705.09056"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        Theorem(
            "rounds of gossip, docs/theory.md",
            stepsize={
                "speed": "(1 - λ) / (2 * L)",
                "noise": "sqrt(2 * F0 * n / (L * T * σ**2))",
                "drift": "(F0 * (1 - λ) / (2 * L**2 * T * σ**2))**(1/3)",
                "heterogeneity": "(F0 * (1 - λ)**2 / (4 * L**2 * T * mean(ζ_i**2)))**(1/3)",
            },
            rate={
                "speed": "2 * F0 / (γ * T)",
                "noise": "L * γ * σ**2 / n",
                "drift": "2 * (L * γ)**2 * σ**2 / (1 - λ)",
                "heterogeneity": "4 * (L * γ)**2 * mean(ζ_i**2) / (1 - λ)**2",
            },
            conditions=("2 * L * γ <= 1 - λ",),
            assumes=("workers that are always there",),
        ),
    )
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorem call the parameters."""
        return {"λ": get_network(self, n_workers).eigenvalue}
