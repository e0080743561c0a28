"""Decentralized local SGD: local steps with periodic gossip averaging."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from asgrad._base.defaults import DefaultInt, HasDefaults, track_defaults
from asgrad.errors import check_integer
from asgrad.methods.gossip.base import Gossip, get_network, plain_step
from asgrad.methods.theorems import Theorem, drifting


@track_defaults("every")
@dataclass(frozen=True)
class LocalGossip(Gossip, HasDefaults):
    """Decentralized local SGD takes local steps and averages with neighbors every H rounds.

    X⁺ = X − γ G(X), and in every H-th round X⁺ = W (X − γ G(X)). On the default complete graph,
    this averages all models. "local-sgd" is the counterpart with a parameter server.

    Use it when messages cost more than gradients. On non-IID data the models drift apart between
    communications, and the drift grows with H.

    Examples
    --------
    A gradient takes 1 s and a message 0.5 s. Only every third step waits for a message.

    >>> import asgrad as ag
    >>> method = ag.gossip.LocalGossip(every=3)  # or "local-gossip:every=3"
    >>> trace = ag.simulate(method, "fixed+links:latency=0.5", n_workers=5, steps=6)
    >>> trace.step_times.tolist()
    [1.0, 2.0, 3.5, 4.5, 5.5, 7.0]

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`.
    every : int >= 1
        Rounds between communications, H.

    References
    ----------
    Stich, arXiv 1805.09767; for general graphs, Koloskova et al., arXiv 2003.10422. Deviations:
    none.
    """

    graph: Any = "complete"
    every: int = DefaultInt(10)

    name: ClassVar[str] = "local-gossip"
    strays_by_steps: ClassVar[bool] = True
    reference: ClassVar[str] = "arXiv 2003.10422"
    theorems: ClassVar[tuple[Theorem, ...]] = (drifting(),)
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step
    sends_last: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("LocalGossip", "every", self.every, minimum=1)

    def period(self, constants: Mapping[str, float]) -> int:
        """Return H, the number of rounds between communications."""
        return self.every

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants for how far the workers' models drift apart.

        They are A, N and Z in docs/reference/derivations.md.
        """
        h, eigenvalue = self.every, get_network(self, n_workers).eigenvalue
        residual = h * eigenvalue / (1.0 - eigenvalue)  # contribution of all earlier periods
        return {
            "A": h - 1 + residual,
            "N": (h - 1) / 2 + h * eigenvalue**2 / (1.0 - eigenvalue**2),
            "Z": residual * (residual + h - 1) + (h - 1) * (2 * h - 1) / 6,
        }
