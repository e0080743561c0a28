"""What a method without a server is: a graph, how its rounds follow one another, and a rule.

Every worker is a node of the graph and has a model x_i of its own. In a round it computes a
gradient at its model, and mixes what it has with what its neighbours have, Σ_j W_ij z_j; the rule
says what comes of both. What is told, z, is one vector of the model's size or several, the model
first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from inspect import isfunction
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._compat.members import has_deprecated_members
from asgrad._utils.registry import label
from asgrad.encoders import Encoder
from asgrad.encoders.base import n_state_blocks
from asgrad.encoders.chained import chain_stages
from asgrad.errors import AsgradError
from asgrad.graphs import Network
from asgrad.graphs.network import check_weights, parse_graph
from asgrad.kernels import inlined
from asgrad.kernels.vectors import add_scaled
from asgrad.methods.base import AnyMethod, MethodInit

MAX_SPECTRUM_NODES = 1000
"""Workers up to which all eigenvalues take little time."""
UNSUPPORTED_PARTS = {
    "stepsize": "delays are not what its workers' models differ by",
    "work": "its rounds have one gradient of each worker",
    "encoder": "its workers send models, not gradients; take choco for codes or lost messages",
    "correction": "no gradient is used at another model than its worker's",
    "optimizer": "its workers take their steps by themselves",
}
"""Why parts of a recipe do not go with gossip, by kind."""


def rule_type(f: Any) -> Any:
    """Return the signature of a rule for float type `f` (numba float32 or float64).

    rule(numbers, turn, n_turns, down, told, mixed, own, g) is called for every node in every round.

    - numbers: float64, what `parameters` returned.
    - turn, n_turns: which round of its step it is, from 0, of how many.
    - down: −γ of every lane, (lanes,).
    - told: z as it was told, (n_told, dim, lanes); not to be changed, unless it `tells_late`.
    - mixed: Σ_j W_ij z_j, likewise, to be changed into what the node tells next. If the method
      `tells_late` the rule is called before it tells: both are what is to be told then.
    - own: what the node keeps to itself, (n_own, dim, lanes).
    - g: its gradient, (dim, lanes), which may be overwritten.
    """
    many, block = types.Array(f, 3, "C"), types.Array(f, 2, "C")
    numbers, lanes = types.float64[::1], types.Array(f, 1, "C")
    return types.void(numbers, types.int64, types.int64, lanes, many, many, many, block)


@inlined
def plain_step(numbers, turn, n_turns, down, told, mixed, own, g):
    """x − γ g: a rule for methods that make no more of a round. The walk does it while it mixes."""
    add_scaled(mixed[0], down, g)


@has_deprecated_members
@dataclass(frozen=True)
class Gossip(AnyMethod):
    """SGD without a server; a subclass is a frozen dataclass with a `rule`.

    Parameters
    ----------
    graph : str, Graph, networkx.Graph, list of pairs or matrix
        Who talks to whom: "ring", "torus:rows=4"; or a matrix W. It is kept as a text.
    weights : str
        "metropolis", "third", "half" or "lazy", see `ag.graphs.Network`.
    slack : float in (0, 1]
        κ: gossip with κ W + (1 − κ) I.
    """

    graph: Any = "ring"
    weights: str = "metropolis"
    slack: float = 1.0

    refuses: ClassVar[Mapping[str, str]] = UNSUPPORTED_PARTS
    own_models: ClassVar[bool] = True
    """Whether workers have models of their own; if not, they all take the steps of a server."""
    n_sent: ClassVar[int] = 1
    """How many vectors of the model's size a node tells its neighbours in a round."""
    n_own: ClassVar[int] = 0
    """How many it keeps to itself."""
    n_own_models: ClassVar[int] = 0
    """How many of these are x_0 at first, the others 0."""
    rests: ClassVar[bool] = False
    """Whether gradients are taken at the first of its own vectors, not at what it tells."""
    tells_late: ClassVar[bool] = False
    """Whether a node needs the round's gradient before it can tell anything."""
    tells_changes: ClassVar[bool] = False
    """Whether the rule leaves in g by how much what is told changes. That passes through the
    recipe's encoder on its way; the model is then the first of a node's own vectors."""
    adds_up: ClassVar[bool] = False
    """Whether the first of a node's own vectors is the sum of all that mixing has added to its
    model. It `tells_late` then, and only its model."""
    in_pairs: ClassVar[bool] = False
    """Whether nodes meet in pairs, and nobody waits; there are no rounds then."""
    lag: ClassVar[int] = 0
    """How many steps later than its own a gradient enters the mean of the models."""
    strays_by_steps: ClassVar[bool] = False
    """Whether all that models differ by is γ times gradients that are not mixed yet. They are then
    2 M t_mix γ from their mean at most, in the mean square over the workers."""
    fault_tolerant: ClassVar[bool] = False
    """Whether the others go on when a worker is gone; else they wait for it. Not where nodes keep
    parts of a sum over all: what is lost of it would pull them in one direction for ever."""
    rule: ClassVar[Callable]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        found = vars(cls).get("rule")
        function = getattr(found, "__func__", found)  # of a static method
        if isfunction(function):
            cls.rule = inlined(function)

    def __post_init__(self) -> None:
        owner = type(self).__name__
        if self.own_models and not callable(getattr(self, "rule", None)):
            raise AsgradError(f"{owner}: rule must be a function, see ag.gossip.Gossip, got none.")
        object.__setattr__(self, "graph", parse_graph(owner, self.graph).label)
        check_weights(owner, self.weights, self.slack)

    def check_encoder(self, encoder: Encoder | None, dim: int | None = None) -> None:
        """Refuse an encoder that does more than to say what a message carries, or whether it comes,
        or that errs by more than there is, if the dimension is known."""
        if encoder is None:
            return
        if n_state_blocks(encoder) or encoder.twice or encoder.local_drift:
            raise AsgradError(
                f"{type(self).__name__}: an encoder must remember nothing, got +{label(encoder)}; "
                "take drops for lost messages, top-k or another without feedback for codes, "
                "power-sgd with reuse=false."
            )
        if dim is None:
            return
        for link in chain_stages(encoder):
            if link.variance(dim) >= 1:
                raise AsgradError(
                    f"{type(self).__name__}: an encoder must err by less than what is sent, or "
                    f"errors grow, got +{label(link)} with E‖C(v) − v‖² up to "
                    f"{link.variance(dim):.3g} ‖v‖² in {dim} dimensions; send more, or take top-k, "
                    "or rand-k:unbiased=false."
                )

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Refuse to decide for a server."""
        raise AsgradError(
            f"{type(self).__name__}: there must be no server, which runs of this kind have; "
            "simulate, replay, compare and train play it without."
        )

    def bound(self, network: Network) -> dict[str, float]:
        """Return what follows from the graph, by name: a trace keeps it, and a replay reads it."""
        return {}

    def turns(self, bound: Mapping[str, float]) -> int:
        """Return of how many rounds a step consists, each with a gradient."""
        return int(bound.get("rounds", 1))

    def period(self, bound: Mapping[str, float]) -> int:
        """Return in every how-many-th round nodes talk."""
        return 1

    def pull(self) -> float:
        """Return how far a round takes the models towards W X: 1 for all the way."""
        return 1.0

    def parameters(self, bound: Mapping[str, float]) -> np.ndarray:
        """Return the numbers that the rule reads, float64."""
        return np.zeros(1)


@lru_cache(maxsize=4)  # a network may be large
def get_network(method: Gossip, n_workers: int) -> Network:
    """Return a method's graph with a node for each worker."""
    try:
        return Network.of(method.graph, n_workers, weights=method.weights, slack=method.slack)
    except AsgradError as error:
        raise AsgradError(f"{type(method).__name__}: {error}") from error
