# mypy: allow-untyped-defs
"""D²: decentralized SGD with a correction for non-IID data."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.methods.gossip.base import MAX_SPECTRUM_NODES, Gossip, get_network
from asgrad.methods.graphs import Network
from asgrad.methods.theorems import Theorem, corrected


@noinline
def _add(x, change):
    """Add `change` to `x` in place."""
    flat, flat_change = flattened(x), flattened(change)
    for i in range(flat.size):
        flat[i] += flat_change[i]


@dataclass(frozen=True)
class D2(Gossip):
    """D² is decentralized SGD that cancels the bias from non-IID data without extra messages.

    X⁺ = W (2 X − X_prev − γ (G(X) − G(X_prev))), starting with W (X − γ G(X)).

    It is computed as Z = X − γ G(X) + C, X⁺ = W Z, C⁺ = C + (W − I) Z, with C = 0 initially. The
    form with X − X_prev accumulates rounding errors, which make the mean model drift in single
    precision. If γ changes, the previous gradient is subtracted with its original γ.

    With exact gradients, all models converge to the same minimizer, even on non-IID data. Messages
    are as small as in D-PSGD but are sent after the gradient is computed. W must have no eigenvalue
    below −⅓, which is checked for up to 1000 workers.

    Examples
    --------
    A gradient takes 1 s and a message 0.5 s. The message follows the gradient, so a step takes
    1.5 s. Each of five workers sends only one vector to its two neighbors.

    >>> import asgrad as ag
    >>> method = ag.gossip.D2("ring")  # or "d2:ring"
    >>> trace = ag.simulate(method, "fixed+links:latency=0.5", n_workers=5, steps=3)
    >>> trace.step_times.tolist()
    [1.5, 3.0, 4.5]
    >>> trace.n_sent // trace.n_steps
    10

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`. The default weights, "half", always
        satisfy the eigenvalue condition.

    References
    ----------
    Tang et al., arXiv 1803.07068, Algorithm 1. Deviations: none.
    """

    weights: str = "half"

    name: ClassVar[str] = "d2"
    reference: ClassVar[str] = "arXiv 1803.07068"
    theorems: ClassVar[tuple[Theorem, ...]] = (corrected(),)
    n_own: ClassVar[int] = 1
    sends_last: ClassVar[bool] = True
    adds_up: ClassVar[bool] = True

    def graph_constants(self, network: Network) -> dict[str, float]:
        """Raise if D² would diverge on `network`; otherwise return {}, as D² needs no settings.

        Along an eigenvector of the mixing matrix with eigenvalue μ, x⁺ = μ (2 x − x_prev), which
        grows if μ < −⅓.
        """
        smallest = network.spectrum[0] if network.n_nodes <= MAX_SPECTRUM_NODES else 0.0
        if smallest < -1 / 3 - 1e-9:
            raise AsgradError(
                f"D2: W must have no eigenvalue below −⅓, got {smallest:.3g}, so the models "
                "would diverge; use weights='half', weights='lazy' or slack=0.5."
            )
        return {}

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants for how far the workers' models drift apart.

        They are A, N and Z in docs/reference/derivations.md, and follow from the extreme
        eigenvalues of the mixing matrix.
        """
        mu = get_network(self, n_workers).ends
        margin = np.maximum(1.0 + 3.0 * mu, 0.0)
        with np.errstate(divide="ignore"):
            gain = np.maximum(1.0 / (1.0 - np.abs(mu)), -2.0 * mu / margin)
            noise = 2.0 * mu**2 / ((1.0 - mu) * margin)
            first = mu**2 * (1.0 + mu) / ((1.0 - mu) ** 2 * margin)
        constants = {"A": gain, "N": noise, "Z": first}
        return {name: float(values.max()) for name, values in constants.items()}

    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        """Set the outgoing message to the model after a step along `g`, plus D²'s correction term.

        `parameters`, `turn`, `n_turns`, `minus_gamma`, `sent`, `mixed` and `state` are described in
        `gossip.base.rule_type`.
        """
        add_scaled(sent[0], minus_gamma, g)
        _add(sent[0], state[0])
