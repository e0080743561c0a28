"""Lower and upper bounds on the number of communication rounds in decentralized training.

In one round each worker computes B gradients and communicates with its neighbors once. The goal is
E‖∇f(x)‖ <= ε (not squared). As in the papers, constant factors are omitted.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import cos, isclose, pi

from asgrad._base.encoding import printable
from asgrad.errors import AsgradError, check_choice, check_integer, check_positive, check_type
from asgrad.methods.graphs import Network
from asgrad.methods.theorems import Constants, Symbols, Term
from asgrad.methods.theorems.formulas import evaluate_formula, format_formula

_SOURCE = "Lu, De Sa, arXiv 2006.08085"
_AVERAGED_NOISE = "L * F0 * σ**2 / (n * B * ε**4)"
_SINGLE_WORKER_NOISE = "L * F0 * σ**2 / (B * ε**4)"

_LOWER_BOUNDS = {
    "synchronous": (_AVERAGED_NOISE, "L * F0 * D / ε**2"),
    "gossip": (_AVERAGED_NOISE, "L * F0 / (ε**2 * sqrt(1 - λ))"),
    "asynchronous": (_SINGLE_WORKER_NOISE, "L * F0 * D / ε**2"),
}
_UPPER_BOUNDS = {
    "defacto": "L * F0 * D / ε**2",
    "detag": "L * F0 * max(1, log(ζ * n / (ε * sqrt(L * F0)))) / (ε**2 * sqrt(1 - λ))",
    "d-psgd": "L * F0 * n * ζ / (ε**2 * (1 - λ)**2)",
    "d2": "λ**2 * L * F0 * n * ζ / (ε**2 * (1 - λ)**3)",
    "dsgt": "λ**2 * L * F0 * n * ζ / (ε**2 * (1 - λ)**3)",
}


@dataclass(frozen=True)
class RoundComplexity:
    """A theoretical bound on the number of communication rounds, without constant factors.

    `rounds_lower_bound` and `rounds_upper_bound` return it.

    Attributes
    ----------
    value : float
        The sum of the terms.
    terms : tuple of Term
        The sampling term "noise" and the communication term "graph".
    source : str
        Citation of the bound.
    """

    value: float
    terms: tuple[Term, Term]
    source: str = _SOURCE

    def __float__(self) -> float:
        """Return `value`."""
        return self.value

    @printable
    def __str__(self) -> str:
        """Return the value, followed by one line per term."""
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
) -> RoundComplexity:
    """Return the worst-case lower bound on the number of rounds to reach an accuracy.

    Parameters
    ----------
    network : Network
        The communication graph, with diameter D.
    constants : Constants
        L, σ² and F0.
    accuracy : float > 0
        ε: E‖∇f(x)‖ <= ε.
    protocol : "synchronous", "gossip" or "asynchronous"
        "synchronous" allows arbitrary messages in each round. "gossip" is X⁺ = W X; its bound is
        proven only for λ = cos(π/n), a path with edge weights ½ (the errata withdraw the claim for
        other λ). With "asynchronous", all updates may come from one worker, so n does not reduce
        the noise term.
    batch : int >= 1
        B, the number of gradients per worker and round.

    Returns
    -------
    RoundComplexity

    Raises
    ------
    AsgradError
        If a constant is unknown, an argument is out of range, or no bound is proven for the graph.

    References
    ----------
    Lu, De Sa, arXiv 2006.08085, with its errata.

    Examples
    --------
    >>> import asgrad as ag
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(rounds_lower_bound(ag.graphs.Network.of("ring", 8), constants, 0.5))
    16.0
    """
    check_choice("protocol", protocol, _LOWER_BOUNDS)
    symbols = _symbols(network, constants, accuracy, batch)
    slowest = cos(pi / network.n_nodes)
    if protocol == "gossip" and not isclose(network.eigenvalue, slowest, abs_tol=1e-9):
        raise AsgradError(
            "rounds_lower_bound: the gossip bound is proven only for λ = cos(π/n) = "
            f"{slowest:.4g}, got {network.eigenvalue:.4g}; use protocol='synchronous'."
        )
    return _rounds(*_LOWER_BOUNDS[protocol], symbols)


def rounds_upper_bound(
    method: str, network: Network, constants: Constants, accuracy: float, *, batch: int = 1
) -> RoundComplexity:
    """Return the upper bound on the number of rounds in which a tuned method reaches an accuracy.

    The formulas are those of the paper's table. ζ replaces both of its heterogeneity constants, ς
    (at any model) and ς_0 (at x_0). For ζ = 0 the graph term of `d-psgd`, `d2` and `dsgt` vanishes
    and is not informative.

    Parameters
    ----------
    method : "defacto", "detag", "d-psgd", "d2" or "dsgt"
        The decentralized method.
    network : Network
        The communication graph.
    constants : Constants
        L, σ², F0 and ζ².
    accuracy, batch
        See `rounds_lower_bound`.

    Returns
    -------
    RoundComplexity

    References
    ----------
    Lu, De Sa, arXiv 2006.08085.

    Examples
    --------
    >>> import asgrad as ag
    >>> constants = Constants(smoothness=1.0, variance=0.0, f_start=1.0, f_star=0.0)
    >>> float(rounds_upper_bound("defacto", ag.graphs.Network.of("ring", 8), constants, 0.5))
    16.0
    """
    check_choice("method", method, _UPPER_BOUNDS)
    return _rounds(
        _AVERAGED_NOISE, _UPPER_BOUNDS[method], _symbols(network, constants, accuracy, batch)
    )


def _symbols(network: Network, constants: Constants, accuracy: float, batch: int) -> Symbols:
    """Validate the arguments and return the formula variables."""
    check_type("rounds", "network", network, Network, 'ag.graphs.Network.of("ring", 8)')
    check_type("rounds", "constants", constants, Constants, "ag.theory.estimate_constants(problem)")
    known: Mapping[str, float] = {
        "n": network.n_nodes,
        "D": network.diameter,
        "λ": network.eigenvalue,
        "B": check_integer("rounds", "batch", batch, minimum=1),
        "ε": check_positive("rounds", "accuracy", accuracy),
    }
    return Symbols(constants, {}).with_values(known)


def _rounds(noise: str, graph: str, symbols: Symbols) -> RoundComplexity:
    """Evaluate the noise and graph formulas and return their sum."""
    terms = (
        Term("noise", format_formula(noise), evaluate_formula(noise, symbols)),
        Term("graph", format_formula(graph), evaluate_formula(graph, symbols)),
    )
    return RoundComplexity(terms[0].value + terms[1].value, terms)
