# mypy: allow-untyped-defs
"""DeTAG and DeTAG*: gradient tracking in phases, with accelerated gossip."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_decay, check_flag, check_integer
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, copy_columns, flattened, set_zero
from asgrad.methods.gossip.base import MAX_SPECTRUM_NODES, Gossip, get_network
from asgrad.methods.gossip.dsgt import tracking_constants, update_tracker
from asgrad.methods.graphs import Network
from asgrad.methods.theorems import Theorem, corrected, corrected_with_momentum

# A node sends its gossiped model copy x̃ and its tracker y. Its private state holds the model x, v
# from the previous phase, this phase's gradient sum g, x̃ and y from the previous round, and y from
# the start of the phase.
_COPY, _TRACKER = 0, 1
_MODEL, _LAST, _SUM, _BEFORE, _FIRST = 0, 1, 2, 3, 5
_ACCELERATION, _MOMENTUM, _GOSSIPED = 0, 1, 2
_MIN_ROUNDS = "max(log(n), log(ζ**2 * R * T / (L * F0))) / (2 * sqrt(1 - λ))"


@noinline
def _accelerate(mixed, sent, before, eta):
    """Run one accelerated gossip round: mixed = (1 + η) mixed − η before, then before = sent."""
    size = mixed.size
    new, now, last = flattened(mixed), flattened(sent), flattened(before)
    for i in range(size):
        new[i] = (1.0 + eta) * new[i] - eta * last[i]
        last[i] = now[i]


@noinline
def _add_momentum(v, beta, last):
    """Add `beta` times the previous phase's momentum `last` to the mean gradient `v`, in place."""
    size = v.size
    new, old = flattened(v), flattened(last)
    for i in range(size):
        new[i] += beta * old[i]


@noinline
def _accumulate_mean(total, g, n_turns):
    """Add g/n_turns to `total` in place, to build the mean of a phase's gradients."""
    size = g.size
    flat, part = flattened(total), flattened(g)
    for i in range(size):
        flat[i] += part[i] / n_turns


@dataclass(frozen=True)
class _AcceleratedTracking(Gossip):
    """Base class of gradient tracking with R rounds of accelerated gossip per step."""

    rounds: int | None = None
    acceleration: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rounds is not None:
            check_integer(type(self).__name__, "rounds", self.rounds, minimum=1)
        if self.acceleration is not None:
            check_decay(type(self).__name__, "acceleration", self.acceleration)

    def graph_constants(self, network: Network) -> dict[str, float]:
        """Return the gossip "rounds" per step and their momentum "acceleration" on `network`."""
        rounds = self.rounds or network.rounds
        eta = network.acceleration if self.acceleration is None else self.acceleration
        if network.n_nodes <= MAX_SPECTRUM_NODES:
            network.contraction(rounds, eta)  # warns if a phase would amplify disagreement
        return {"rounds": float(rounds), "acceleration": float(eta)}

    def defaults(self, n_workers: int) -> str:
        """Describe the defaults of `rounds` and `acceleration`; empty if the user set both."""
        resolved = self.graph_constants(get_network(self, n_workers))
        options = {"R": (self.rounds, "rounds"), "η": (self.acceleration, "acceleration")}
        return ", ".join(
            f"{symbol} = {resolved[name]:.3g}"
            for symbol, (given, name) in options.items()
            if given is None
        )

    def _phase_eigenvalues(self, network: Network) -> np.ndarray:
        """Return the eigenvalues of the R gossip rounds of a phase, excluding the eigenvalue 1."""
        if network.n_nodes > MAX_SPECTRUM_NODES:
            return np.array([-1.0, 1.0])  # unknown for a large graph, so the bound is vacuous
        return network.phase(self.rounds or network.rounds, self.acceleration)


@dataclass(frozen=True)
class DeTAG(_AcceleratedTracking):
    """DeTAG combines gradient tracking with R rounds of accelerated gossip per step.

    During a phase of R rounds, x is fixed and each worker computes R gradients at it, with mean g.
    Meanwhile the model copy x̃ and the tracker y go through R rounds of accelerated gossip. The
    phase ends with one step: x ← x̃ − γ y, y ← y + g − g_prev, x̃ ← x. The mean model therefore
    moves by gradients that are one phase old.

    It is designed for slowly mixing graphs and non-IID data; the models reach consensus. Try `D2`
    first, which steps after every gradient: in `asgrad paper detag-slack`, it ends lower than DeTAG
    even on the slowest graph.

    Examples
    --------
    A gradient takes 1 s and a message 0.5 s. They overlap, so a phase of three rounds takes 3 s.

    >>> import asgrad as ag
    >>> method = ag.gossip.DeTAG("ring", rounds=3)  # or "detag:ring,rounds=3"
    >>> trace = ag.simulate(method, "fixed+links:latency=0.5", n_workers=5, steps=2)
    >>> trace.step_times.tolist()
    [3.0, 6.0]

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`. For small R, use weights="half" or
        "lazy"; see `Network.contraction`.
    rounds : int >= 1, optional
        Rounds per phase, R. Defaults to ⌈½ ln n/√(1 − λ)⌉.
    acceleration : float in [0, 1), optional
        Gossip momentum η; 0 gives plain gossip. Defaults to (1 − √(1 − λ²))/(1 + √(1 − λ²)).
    momentum : float in [0, 1)
        Gradient momentum β: the tracker follows v = β v + g instead of g.
    gossiped : bool
        Step with the tracker after the phase's gossip. If False, step with its value at the start
        of the phase, as some implementations do.

    References
    ----------
    Lu and De Sa, arXiv 2006.08085, Algorithm 2. Deviations: none.
    """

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
            conditions=(f"{_MIN_ROUNDS} <= R", "32 * L * γ <= (1 - ρ)**2"),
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
        check_decay("DeTAG", "momentum", self.momentum)
        check_flag("DeTAG", "gossiped", self.gossiped)

    def applicable_theorems(self) -> tuple[Theorem, ...]:
        """Return the applicable theorems; with momentum, only the momentum theorem applies."""
        return self.theorems[2:] if self.momentum else self.theorems[:2]

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the constants that the convergence theorems need, such as the rounds per step R.

        The R gossip rounds of a step act as one round of gradient tracking with transformed
        eigenvalues of the mixing matrix.
        """
        network = get_network(self, n_workers)
        rounds = self.rounds or network.rounds
        contraction = (1.0 - math.sqrt(network.gap)) ** rounds
        symbols = {"R": rounds, "λ": network.eigenvalue, "ρ": contraction, "β": self.momentum}
        return symbols | tracking_constants(self._phase_eigenvalues(network), atc=self.gossiped)

    def parameters(self, constants: Mapping[str, float]) -> np.ndarray:
        """Return the update rule's parameters: `acceleration`, `momentum` and `gossiped`."""
        return np.array([constants["acceleration"], self.momentum, self.gossiped], np.float64)

    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        """Accumulate the gradient `g` and gossip once; in the last round of a phase, take a step.

        `parameters`, `turn`, `n_turns`, `minus_gamma`, `sent`, `mixed` and `state` are described in
        `gossip.base.rule_type`.
        """
        if turn == 0:
            set_zero(state[_SUM])
            copy_columns(state[_BEFORE], 0, sent[_COPY])
            copy_columns(state[_BEFORE + 1], 0, sent[_TRACKER])
            copy_columns(state[_FIRST], 0, sent[_TRACKER])
        _accumulate_mean(state[_SUM], g, n_turns)
        _accelerate(mixed, sent, state[_BEFORE : _BEFORE + 2], parameters[_ACCELERATION])
        if turn + 1 < n_turns:
            return
        gossiped = parameters[_GOSSIPED] != 0
        add_scaled(mixed[_COPY], minus_gamma, mixed[_TRACKER] if gossiped else state[_FIRST])
        copy_columns(state[_MODEL], 0, mixed[_COPY])
        if parameters[_MOMENTUM] != 0:
            _add_momentum(state[_SUM], parameters[_MOMENTUM], state[_LAST])
        update_tracker(mixed[_TRACKER], state[_SUM], state[_LAST])


@dataclass(frozen=True)
class DeTAGStar(_AcceleratedTracking):
    """DeTAG* is DeTAG without overlap: R gradients, then a step, then R rounds of gossip.

    With g the mean of a worker's R gradients at x: y ← y + g − g_prev, x ← AG(x − γ y) and
    y ← AG(y), where AG is R rounds of accelerated gossip. The mean model moves by the gradients of
    the same phase, one phase earlier than in `DeTAG`. In exchange, a phase takes the sum of its
    computation and communication times instead of their maximum.

    Examples
    --------
    A gradient takes 1 s and a message 0.5 s. Three messages follow three gradients, so a phase
    takes 4.5 s.

    >>> import asgrad as ag
    >>> method = ag.gossip.DeTAGStar("ring", rounds=3)  # or "detag-star:ring,rounds=3"
    >>> trace = ag.simulate(method, "fixed+links:latency=0.5", n_workers=5, steps=2)
    >>> trace.step_times.tolist()
    [4.5, 9.0]

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`.
    rounds : int >= 1, optional
        Gradients and gossip rounds per phase, R. Defaults to ⌈½ ln n/√(1 − λ)⌉.
    acceleration : float in [0, 1), optional
        Gossip momentum η; 0 gives plain gossip. Defaults to (1 − √(1 − λ²))/(1 + √(1 − λ²)).

    References
    ----------
    Lu and De Sa, JMLR 24(93), 2023, section 7.2, whose experiment uses R = 4 and η = 0. Deviations:
    the paper describes the method only in words; the update above is our reading.
    """

    name: ClassVar[str] = "detag-star"
    reference: ClassVar[str] = "Lu and De Sa, JMLR 24(93), 2023"
    theorems: ClassVar[tuple[Theorem, ...]] = (corrected(),)
    n_sent: ClassVar[int] = 2
    n_own: ClassVar[int] = 4
    sends_last: ClassVar[bool] = True
    sequential: ClassVar[bool] = True

    def period(self, constants: Mapping[str, float]) -> int:
        """Return the rounds in a step, because workers communicate only after its last gradient."""
        return self.turns(constants)

    def exchanges(self, constants: Mapping[str, float]) -> int:
        """Return the number of consecutive gossip exchanges after each step, which is `rounds`."""
        return self.turns(constants)

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants, treating a step as one round of `DSGT(atc=True)`."""
        return tracking_constants(self._phase_eigenvalues(get_network(self, n_workers)), atc=True)

    def parameters(self, constants: Mapping[str, float]) -> np.ndarray:
        """Return the gossip momentum η as the update rule's parameter array."""
        return np.array([constants["acceleration"]])

    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        """Accumulate the gradient `g` and step after the last; later calls run the gossip.

        `parameters`, `turn`, `n_turns`, `minus_gamma`, `sent`, `mixed` and `state` are described in
        `gossip.base.rule_type`.
        """
        total, last, before = state[0], state[1], state[2:]
        if turn >= n_turns:
            _accelerate(mixed, sent, before, parameters[_ACCELERATION])
            return
        if turn == 0:
            set_zero(total)
        _accumulate_mean(total, g, n_turns)
        if turn + 1 == n_turns:
            update_tracker(mixed[_TRACKER], total, last)
            add_scaled(mixed[_COPY], minus_gamma, mixed[_TRACKER])
            copy_columns(before[_COPY], 0, mixed[_COPY])
            copy_columns(before[_TRACKER], 0, mixed[_TRACKER])
