"""D-PSGD: decentralized parallel SGD."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from asgrad.methods.gossip.base import Gossip, get_network, plain_step
from asgrad.methods.theorems import Theorem


@dataclass(frozen=True)
class DPSGD(Gossip):
    """D-PSGD is decentralized SGD that averages with all neighbors and steps in every round.

    X⁺ = W X − γ G(X). Workers send their models while they compute gradients. On non-IID data the
    models stay apart by a distance that grows with γ; use `DSGT` or `DeTAG` in that case.

    Examples
    --------
    In one step, each of five workers sends its model to two neighbors, and weights all three models
    equally.

    >>> import asgrad as ag
    >>> method = ag.gossip.DPSGD("ring")  # or "d-psgd:ring"
    >>> trace = ag.simulate(method, "fixed", n_workers=5, steps=1)
    >>> trace.n_sent
    10
    >>> trace.mixings.weight.round(2).tolist()  # one per edge
    [0.33, 0.33, 0.33, 0.33, 0.33]

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`.

    References
    ----------
    Lian et al., arXiv 1705.09056, Algorithm 1. Deviations: none.
    """

    name: ClassVar[str] = "d-psgd"
    strays_by_steps: ClassVar[bool] = True
    reference: ClassVar[str] = "arXiv 1705.09056"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        Theorem(
            "synchronous gossip, docs/reference/derivations.md",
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
            assumes=("no worker outages",),
        ),
    )
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return λ, the mixing matrix's second largest eigenvalue magnitude, for the theorem."""
        return {"λ": get_network(self, n_workers).eigenvalue}
