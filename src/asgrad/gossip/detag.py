"""DeTAG: gradient tracking in phases, with accelerated gossip."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_decay, check_flag, check_integer, check_type
from asgrad.gossip.base import MAX_SPECTRUM_NODES, Gossip, get_network
from asgrad.gossip.dsgt import tracking_constants, track
from asgrad.graphs import Network
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, copy_columns, flattened, set_zero
from asgrad.theorems import Constants, Symbols, Theorem, corrected, corrected_with_momentum
from asgrad.theorems.formulas import value_of

# What a node tells: its gossiped copy x̃, and its tracker y. What it keeps: the model x, v of the
# last phase, the sum g of this one, x̃ and y of the round before, and y as the phase began.
_COPY, _TRACKER = 0, 1
_MODEL, _LAST, _SUM, _BEFORE, _FIRST = 0, 1, 2, 3, 5
_ACCELERATION, _MOMENTUM, _GOSSIPED = 0, 1, 2
_LEAST_ROUNDS = "max(log(n), log(ζ**2 * {} / (L * F0))) / (2 * sqrt(1 - λ))"
"""R as the paper sets it, by how many rounds a run has."""


@noinline
def _accelerate(mixed, told, before, eta):
    """mixed = (1 + η) mixed − η before, before = told: a round of accelerated gossip."""
    size = mixed.size
    new, now, last = flattened(mixed), flattened(told), flattened(before)
    for i in range(size):
        new[i] = (1.0 + eta) * new[i] - eta * last[i]
        last[i] = now[i]


@noinline
def _add_momentum(v, beta, last):
    """v += β last."""
    size = v.size
    new, old = flattened(v), flattened(last)
    for i in range(size):
        new[i] += beta * old[i]


@noinline
def _add_share(total, g, n_turns):
    """total += g/R."""
    size = g.size
    flat, part = flattened(total), flattened(g)
    for i in range(size):
        flat[i] += part[i] / n_turns


@dataclass(frozen=True)
class DeTAG(Gossip):
    """DeTAG: phases of R rounds, in which models and trackers mix and gradients gather.

    In a phase x stays, and R gradients are taken there, g their mean; x̃ and y go through R rounds
    of accelerated gossip. Then x ← x̃ − γ y, y ← y + g − g of the phase before, x̃ ← x. So the mean
    model moves by gradients that are a phase old. A step is a phase.

    For graphs that mix slowly, and data that differ: all models agree. Where one round mixes well
    `DSGT` and `D2` take a step for every gradient instead.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`; weights="half" or "lazy" where R is small, see `Network.contraction`.
    rounds : int >= 1, optional
        R; by default ⌈½ ln n/√(1 − λ)⌉.
    acceleration : float in [0, 1), optional
        η; by default what suits λ, (1 − √(1 − λ²))/(1 + √(1 − λ²)). 0 is plain gossip.
    momentum : float in [0, 1)
        β: the tracker follows v = β v + g in place of g.
    gossiped : bool
        Whether a step takes the tracker as the phase has mixed it; False: as the phase began, as
        some code does.

    References
    ----------
    Lu and De Sa, arXiv 2006.08085, Algorithm 2. Deviations: none.
    """

    rounds: int | None = None
    acceleration: float | None = None
    momentum: float = 0.0
    gossiped: bool = True

    name: ClassVar[str] = "detag"
    reference: ClassVar[str] = "arXiv 2006.08085"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        Theorem(
            "Lu, De Sa, arXiv 2006.08085, with ρ = (1 − √(1 − λ))^R",
            stepsize={
                "speed": "(1 - ρ)**2 / (32 * L)",
                "noise": "sqrt(F0 * n * R / (L * σ**2 * T))",
            },
            rate={"speed": "a", "noise": "sqrt(a * σ**2 / (n * R))"},
            conditions=(f"{_LEAST_ROUNDS.format('R * T')} <= R", "32 * L * γ <= (1 - ρ)**2"),
            up_to_constants=True,
        ),
        corrected(in_phases=True),
        corrected_with_momentum(),
    )
    n_sent: ClassVar[int] = 2
    n_own: ClassVar[int] = 6
    n_own_models: ClassVar[int] = 1
    rests: ClassVar[bool] = True
    lag: ClassVar[int] = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rounds is not None:
            check_integer("DeTAG", "rounds", self.rounds, minimum=1)
        if self.acceleration is not None:
            check_decay("DeTAG", "acceleration", self.acceleration)
        check_decay("DeTAG", "momentum", self.momentum)
        check_flag("DeTAG", "gossiped", self.gossiped)

    def bound(self, network: Network) -> dict[str, float]:
        """Return R and η."""
        rounds = self.rounds or network.rounds
        eta = network.acceleration if self.acceleration is None else self.acceleration
        if network.n_nodes <= MAX_SPECTRUM_NODES:
            network.contraction(rounds, eta)  # warns where a phase would drive models apart
        return {"rounds": float(rounds), "acceleration": float(eta)}

    def defaults(self, n_workers: int) -> str:
        """Return what the parameters that were left open come to, empty where none was."""
        found = self.bound(get_network(self, n_workers))
        said = {"R": (self.rounds, "rounds"), "η": (self.acceleration, "acceleration")}
        return ", ".join(
            f"{sign} = {found[name]:.3g}" for sign, (given, name) in said.items() if given is None
        )

    def proven(self) -> tuple[Theorem, ...]:
        """Return the theorems that hold: with momentum only that about it."""
        return self.theorems[2:] if self.momentum else self.theorems[:2]

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorems call the parameters.

        A phase is a round of gradient tracking, with what it makes of W's eigenvalues.
        """
        network = get_network(self, n_workers)
        rounds = self.rounds or network.rounds
        shrinks = (1.0 - math.sqrt(network.gap)) ** rounds
        known = {"R": rounds, "λ": network.eigenvalue, "ρ": shrinks, "β": self.momentum}
        phase = np.array([-1.0, 1.0])  # not known of a large graph: nothing is promised
        if network.n_nodes <= MAX_SPECTRUM_NODES:
            phase = network.phase(rounds, self.acceleration)
        return known | tracking_constants(phase, atc=self.gossiped)

    def theory_rounds(self, constants: Constants, n_rounds: int, n_workers: int) -> int:
        """Return R as the paper sets it: the more, the longer the run and the more data differ.

        R = max(ln n, ln(ζ² T/(L F0)))/(2 √(1 − λ)), rounded up.

        Parameters
        ----------
        constants : Constants
            L, F0 and ζ², for the paper's ς_0².
        n_rounds : int >= 1
            T, the rounds of the whole run; there is a step in every R of them.
        n_workers : int >= 1
        """
        check_type(
            "DeTAG", "constants", constants, Constants, "ag.theory.estimate_constants(problem)"
        )
        known = {
            "n": check_integer("DeTAG", "n_workers", n_workers, minimum=1),
            "T": check_integer("DeTAG", "n_rounds", n_rounds, minimum=1),
            "λ": get_network(self, n_workers).eigenvalue,
        }
        symbols = Symbols(constants, {}).and_also(known)
        return max(1, math.ceil(value_of(_LEAST_ROUNDS.format("T"), symbols)))

    def parameters(self, bound: Mapping[str, float]) -> np.ndarray:
        """Return η, β and which tracker a step takes."""
        return np.array([bound["acceleration"], self.momentum, self.gossiped], np.float64)

    @staticmethod
    def rule(numbers, turn, n_turns, down, told, mixed, own, g):
        """Add the gradient up, gossip once, and step in the last round."""
        if turn == 0:
            set_zero(own[_SUM])
            copy_columns(own[_BEFORE], 0, told[_COPY])
            copy_columns(own[_BEFORE + 1], 0, told[_TRACKER])
            copy_columns(own[_FIRST], 0, told[_TRACKER])
        _add_share(own[_SUM], g, n_turns)
        _accelerate(mixed, told, own[_BEFORE : _BEFORE + 2], numbers[_ACCELERATION])
        if turn + 1 < n_turns:
            return
        gossiped = numbers[_GOSSIPED] != 0
        add_scaled(mixed[_COPY], down, mixed[_TRACKER] if gossiped else own[_FIRST])
        copy_columns(own[_MODEL], 0, mixed[_COPY])
        if numbers[_MOMENTUM] != 0:
            _add_momentum(own[_SUM], numbers[_MOMENTUM], own[_LAST])
        track(mixed[_TRACKER], own[_SUM], own[_LAST])
