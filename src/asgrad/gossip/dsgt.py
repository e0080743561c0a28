"""DSGT: each worker follows the mean gradient of all."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag
from asgrad.gossip.base import Gossip, get_network
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.theorems import Theorem, corrected


def tracking_constants(eigenvalues: np.ndarray, *, atc: bool) -> dict[str, float]:
    """Return A, N and Z of docs/theory.md for what a round makes of W's eigenvalues beside 1.

    `atc`: W comes after the step, not beside it.
    """
    mu = np.clip(eigenvalues, -1.0, 1.0)
    with np.errstate(divide="ignore"):
        slow = 1.0 / (1.0 - np.abs(mu))
        gain = np.maximum(slow, -2.0 * mu / (1.0 + mu) ** 2) if atc else 2.0 * slow / (1.0 + mu)
        noise = 2.0 / ((1.0 - mu) * (1.0 + mu) ** 3)
        first = (1.0 + mu**2) / (1.0 - mu**2) ** 3
    share = mu**2 if atc else 1.0
    found = {"A": gain, "N": share * noise, "Z": share * first}
    return {name: float(each.max(initial=0.0)) for name, each in found.items()}


@noinline
def track(y, g, last):
    """y += g − last, last = g."""
    size = g.size
    tracker, new, old = flattened(y), flattened(g), flattened(last)
    for i in range(size):
        tracker[i] += new[i] - old[i]
        old[i] = new[i]


@dataclass(frozen=True)
class DSGT(Gossip):
    """Gradient tracking: X⁺ = W X − γ Y, Y⁺ = W Y + G(X⁺) − G(X), Y_0 = G(X_0).

    The mean of the trackers y_i is that of the gradients, so that with exact gradients all models
    come to one minimiser, whatever their data. Twice as much is sent as in D-PSGD.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`.
    atc : bool
        Adapt, then combine: X⁺ = W (X − γ Y), which bears longer stepsizes. Messages then wait for
        the gradient; by default they travel while it is computed.

    References
    ----------
    Pu and Nedić, arXiv 1805.11454, is the one with atc=True. Deviations: none.
    """

    atc: bool = False

    name: ClassVar[str] = "dsgt"
    reference: ClassVar[str] = "arXiv 1805.11454"
    theorems: ClassVar[tuple[Theorem, ...]] = (corrected(),)
    n_sent: ClassVar[int] = 2
    n_own: ClassVar[int] = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("DSGT", "atc", self.atc)
        object.__setattr__(self, "tells_late", self.atc)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorem call the parameters."""
        return tracking_constants(get_network(self, n_workers).ends, atc=self.atc)

    @staticmethod
    def rule(numbers, turn, n_turns, down, told, mixed, own, g):
        """W x − γ y, y = W y + g − g of the last round; with `atc` W is still to come."""
        track(mixed[1], g, own[0])
        add_scaled(mixed[0], down, mixed[1])
