# mypy: allow-untyped-defs
"""DSGT: distributed stochastic gradient tracking."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.methods.gossip.base import Gossip, get_network
from asgrad.methods.theorems import Theorem, corrected


def tracking_constants(eigenvalues: np.ndarray, *, atc: bool) -> dict[str, float]:
    """Return the constants of the gradient tracking theorem (docs/reference/derivations.md).

    Parameters
    ----------
    eigenvalues : ndarray of shape (k,)
        Eigenvalues of one round's mixing matrix, excluding the eigenvalue 1.
    atc : bool
        Whether mixing follows the gradient step (adapt, then combine).

    Returns
    -------
    dict
        The constants "A", "N" and "Z".
    """
    mu = np.clip(eigenvalues, -1.0, 1.0)
    with np.errstate(divide="ignore"):
        slow = 1.0 / (1.0 - np.abs(mu))
        gain = np.maximum(slow, -2.0 * mu / (1.0 + mu) ** 2) if atc else 2.0 * slow / (1.0 + mu)
        noise = 2.0 / ((1.0 - mu) * (1.0 + mu) ** 3)
        first = (1.0 + mu**2) / (1.0 - mu**2) ** 3
    scale = mu**2 if atc else 1.0
    constants = {"A": gain, "N": scale * noise, "Z": scale * first}
    return {name: float(values.max(initial=0.0)) for name, values in constants.items()}


@noinline
def update_tracker(y, g, last):
    """Update the gradient tracker `y` in place with the change of gradient: y += g − last.

    `last` then receives `g`.
    """
    size = g.size
    tracker, new, old = flattened(y), flattened(g), flattened(last)
    for i in range(size):
        tracker[i] += new[i] - old[i]
        old[i] = new[i]


@dataclass(frozen=True)
class DSGT(Gossip):
    """DSGT is decentralized SGD in which each worker tracks the global mean gradient.

    X⁺ = W X − γ Y, Y⁺ = W Y + G(X⁺) − G(X), Y_0 = G(X_0).

    The mean of the trackers y_i equals the mean gradient. With exact gradients, all models
    therefore converge to the same minimizer, even on non-IID data. Messages are twice as large as
    in D-PSGD.

    Examples
    --------
    In one step, each of five workers sends two vectors, its model and its tracker, to two
    neighbors.

    >>> import asgrad as ag
    >>> method = ag.gossip.DSGT("ring")  # or "dsgt:ring"
    >>> trace = ag.simulate(method, "fixed", n_workers=5, steps=1)
    >>> trace.n_sent
    20

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`.
    atc : bool
        Adapt, then combine: X⁺ = W (X − γ Y), which tolerates larger stepsizes. Messages are then
        sent after the gradient is computed; by default, the two overlap.

    References
    ----------
    Pu and Nedić, arXiv 1805.11454, which describes the variant atc=True. Deviations: none.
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
        object.__setattr__(self, "sends_last", self.atc)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants A, N and Z, from the mixing matrix's eigenvalues."""
        return tracking_constants(get_network(self, n_workers).ends, atc=self.atc)

    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        """Update the mixed gradient tracker with the new gradient `g`, and step along the tracker.

        With `atc`, the mixing happens afterward. `parameters`, `turn`, `n_turns`, `minus_gamma`,
        `sent`, `mixed` and `state` are described in `gossip.base.rule_type`.
        """
        update_tracker(mixed[1], g, state[0])
        add_scaled(mixed[0], minus_gamma, mixed[1])
