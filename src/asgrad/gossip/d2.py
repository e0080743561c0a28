"""D²: each worker takes its last step's difference out of the next."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError
from asgrad.gossip.base import MAX_SPECTRUM_NODES, Gossip, get_network
from asgrad.graphs import Network
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.theorems import Theorem, corrected


@noinline
def _add(x, change):
    """x += change."""
    flat, more = flattened(x), flattened(change)
    for i in range(flat.size):
        flat[i] += more[i]


@dataclass(frozen=True)
class D2(Gossip):
    """D²: X⁺ = W (2 X − X_prev − γ (G(X) − G(X_prev))), at first W (X − γ G(X)).

    It is computed as Z = X − γ G(X) + C, X⁺ = W Z, C⁺ = C + (W − I) Z, C = 0 at first: X − X_prev
    would sum up rounding errors, which in single precision drive the mean model away. A gradient is
    taken back by the γ that it had.

    With exact gradients all models come to one minimiser, whatever their data, with messages as
    small as those of D-PSGD. They wait for the gradient. No eigenvalue of W may be below −⅓, which
    is looked at for up to 1000 workers; hence the weights "half" by default, which have none.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`.

    References
    ----------
    Tang et al., arXiv 1803.07068, Algorithm 1. Deviations: none.
    """

    weights: str = "half"

    name: ClassVar[str] = "d2"
    reference: ClassVar[str] = "arXiv 1803.07068"
    theorems: ClassVar[tuple[Theorem, ...]] = (corrected(),)
    n_own: ClassVar[int] = 1
    tells_late: ClassVar[bool] = True
    adds_up: ClassVar[bool] = True

    def bound(self, network: Network) -> dict[str, float]:
        """Return nothing; refuse a W with which models go apart.

        Of an eigenvector with μ x⁺ = μ (2 x − x_prev) is left, which grows if μ < −⅓.
        """
        least = network.spectrum[0] if network.n_nodes <= MAX_SPECTRUM_NODES else 0.0
        if least < -1 / 3 - 1e-9:
            raise AsgradError(
                f"D2: W must have no eigenvalue below −⅓, got {least:.3g}: models would go ever "
                "farther apart; take weights='half' or 'lazy', or slack=0.5."
            )
        return {}

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return A, N and Z of docs/theory.md, which are largest at an end of W's spectrum."""
        mu = get_network(self, n_workers).ends
        left = np.maximum(1.0 + 3.0 * mu, 0.0)
        with np.errstate(divide="ignore"):
            gain = np.maximum(1.0 / (1.0 - np.abs(mu)), -2.0 * mu / left)
            noise = 2.0 * mu**2 / ((1.0 - mu) * left)
            first = mu**2 * (1.0 + mu) / ((1.0 - mu) ** 2 * left)
        found = {"A": gain, "N": noise, "Z": first}
        return {name: float(each.max()) for name, each in found.items()}

    @staticmethod
    def rule(numbers, turn, n_turns, down, told, mixed, own, g):
        """x − γ g + c."""
        add_scaled(told[0], down, g)
        _add(told[0], own[0])
