"""How many rounds workers without a server need, and how many they need whatever they do.

In a round each worker computes B gradients and hears its neighbours once. The goal is
E‖∇f(x)‖ <= ε, not squared; constant factors are left out, as in the papers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import cos, isclose, pi

from asgrad.errors import AsgradError, check_choice, check_integer, check_type, check_positive
from asgrad.graphs import Network
from asgrad.theorems import Constants, Symbols, Term
from asgrad.theorems.formulas import shown, value_of

_SOURCE = "Lu, De Sa, arXiv 2006.08085"
_SHARED = "L * F0 * σ**2 / (n * B * ε**4)"
_ALONE = "L * F0 * σ**2 / (B * ε**4)"

_LEAST = {
    "synchronous": (_SHARED, "L * F0 * D / ε**2"),
    "gossip": (_SHARED, "L * F0 / (ε**2 * sqrt(1 - λ))"),
    "asynchronous": (_ALONE, "L * F0 * D / ε**2"),
}
_ENOUGH = {
    "defacto": "L * F0 * D / ε**2",
    "detag": "L * F0 * max(1, log(ζ * n / (ε * sqrt(L * F0)))) / (ε**2 * sqrt(1 - λ))",
    "d-psgd": "L * F0 * n * ζ / (ε**2 * (1 - λ)**2)",
    "d2": "λ**2 * L * F0 * n * ζ / (ε**2 * (1 - λ)**3)",
    "dsgt": "λ**2 * L * F0 * n * ζ / (ε**2 * (1 - λ)**3)",
}


@dataclass(frozen=True)
class Rounds:
    """A number of rounds, up to a constant factor.

    Attributes
    ----------
    value : float
        The sum of the terms.
    terms : tuple of Term
        "noise" is what more gradients are needed for, "graph" what it takes to hear of others.
    source : str
    """

    value: float
    terms: tuple[Term, Term]
    source: str = _SOURCE

    def __float__(self) -> float:
        """The value."""
        return self.value

    def __str__(self) -> str:
        """The value, and a line for each term."""
        lines = [f"{self.value:.4g}, up to a constant factor, by {self.source}"]
        return "\n".join(
            lines + [f"  {term.value:<10.4g} {term.name}: {term.formula}" for term in self.terms]
        )


def rounds_lower_bound(
    network: Network,
    constants: Constants,
    accuracy: float,
    *,
    protocol: str = "synchronous",
    batch: int = 1,
) -> Rounds:
    """Return the lower bound on the rounds to an accuracy, for the hardest f with these constants.

    D is the diameter of the graph.

    Parameters
    ----------
    network : Network
    constants : Constants
        L, σ² and F0.
    accuracy : float > 0
        ε: E‖∇f(x)‖ <= ε.
    protocol : "synchronous", "gossip" or "asynchronous"
        "synchronous" is whatever workers may tell one another in rounds. "gossip" is X⁺ = W X; its
        bound is proven for λ = cos(π/n) alone, that of a path whose edges weigh ½: for every λ it
        was claimed, and withdrawn in the errata. "asynchronous": all updates may come from one
        worker, so that n is of no help against noise.
    batch : int >= 1
        B, gradients of a worker in a round.

    Raises
    ------
    AsgradError
        If a constant is not known, an argument is out of range, or nothing is proven for the graph.

    References
    ----------
    Lu, De Sa, arXiv 2006.08085, with its errata.

    Examples
    --------
    >>> import asgrad as ag
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(least_rounds(ag.graphs.Network.of("ring", 8), constants, 0.5))
    16.0
    """
    check_choice("protocol", protocol, _LEAST)
    symbols = _symbols(network, constants, accuracy, batch)
    slowest = cos(pi / network.n_nodes)
    if protocol == "gossip" and not isclose(network.eigenvalue, slowest, abs_tol=1e-9):
        raise AsgradError(
            f"least_rounds: for gossip λ must be cos(π/n) = {slowest:.4g}, since nothing is proven "
            f"for others, got {network.eigenvalue:.4g}; ask for protocol='synchronous'."
        )
    return _rounds(*_LEAST[protocol], symbols)


def rounds_upper_bound(
    method: str, network: Network, constants: Constants, accuracy: float, *, batch: int = 1
) -> Rounds:
    """Return the upper bound on the rounds that a method takes to an accuracy, at its best.

    ζ stands for the papers' ς and ς_0, how far the gradients of single workers are from ∇f, in any
    model and in x_0. The formulas are those of the paper's table; where ζ = 0 they say nothing of
    what the graph costs `d-psgd`, `d2` and `dsgt`.

    Parameters
    ----------
    method : "defacto", "detag", "d-psgd", "d2" or "dsgt"
    network : Network
    constants : Constants
        L, σ², F0 and ζ².
    accuracy, batch
        As of `rounds_lower_bound`.

    References
    ----------
    Lu, De Sa, arXiv 2006.08085.

    Examples
    --------
    >>> import asgrad as ag
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(enough_rounds("defacto", ag.graphs.Network.of("ring", 8), constants, 0.5))
    16.0
    """
    check_choice("method", method, _ENOUGH)
    return _rounds(_SHARED, _ENOUGH[method], _symbols(network, constants, accuracy, batch))


def _symbols(network: Network, constants: Constants, accuracy: float, batch: int) -> Symbols:
    """Return what the formulas may use."""
    check_type("rounds", "network", network, Network, 'ag.graphs.Network.of("ring", 8)')
    check_type("rounds", "constants", constants, Constants, "ag.theory.estimate_constants(problem)")
    known: Mapping[str, float] = {
        "n": network.n_nodes,
        "D": network.diameter,
        "λ": network.eigenvalue,
        "B": check_integer("rounds", "batch", batch, minimum=1),
        "ε": check_positive("rounds", "accuracy", accuracy),
    }
    return Symbols(constants, {}).and_also(known)


def _rounds(noise: str, graph: str, symbols: Symbols) -> Rounds:
    """Return the sum of two formulas."""
    terms = (
        Term("noise", shown(noise), value_of(noise, symbols)),
        Term("graph", shown(graph), value_of(graph, symbols)),
    )
    return Rounds(terms[0].value + terms[1].value, terms)
