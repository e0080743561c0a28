"""Local SGD without a server: steps by oneself, then a mean over the neighbours."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from asgrad.errors import check_integer
from asgrad.gossip.base import Gossip, get_network, plain_step
from asgrad.theorems import Theorem, drifting


@dataclass(frozen=True)
class LocalGossip(Gossip):
    """Local SGD: X⁺ = X − γ G(X), and in every H-th round X⁺ = W (X − γ G(X)).

    On the complete graph, the default, that is an average over all; "local-sgd" is the same with a
    server.

    Where messages cost more than gradients. Where data differ models drift apart between two such
    rounds, the farther the larger H is.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`.
    every : int >= 1
        H.

    References
    ----------
    Stich, arXiv 1805.09767; on any graph Koloskova et al., arXiv 2003.10422. Deviations: none.
    """

    graph: Any = "complete"
    every: int = 10

    name: ClassVar[str] = "local-gossip"
    strays_by_steps: ClassVar[bool] = True
    reference: ClassVar[str] = "arXiv 2003.10422"
    theorems: ClassVar[tuple[Theorem, ...]] = (drifting(),)
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step
    tells_late: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("LocalGossip", "every", self.every, minimum=1)

    def period(self, bound: Mapping[str, float]) -> int:
        """Return H."""
        return self.every

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return A, N and Z of docs/theory.md."""
        h, eigenvalue = self.every, get_network(self, n_workers).eigenvalue
        before = h * eigenvalue / (1.0 - eigenvalue)  # what is left of all earlier periods
        return {
            "A": h - 1 + before,
            "N": (h - 1) / 2 + h * eigenvalue**2 / (1.0 - eigenvalue**2),
            "Z": before * (before + h - 1) + (h - 1) * (2 * h - 1) / 6,
        }
