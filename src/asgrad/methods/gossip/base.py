# mypy: allow-untyped-defs
"""Base class of decentralized methods: a graph, a round structure and an update rule.

Each worker is a node of the graph with a local model x_i. In a round, it computes a gradient at its
model and mixes its message with its neighbors' messages, Σ_j W_ij z_j. The rule combines the two
results. A message z consists of one or more model-sized vectors, with the model first.

Gossip preserves the mean, so the jobs, contributions and steps of a trace describe the mean model
just as they describe a server's model. The mixings table records who mixed with whom.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from inspect import isfunction
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._base.specs import label
from asgrad.errors import AsgradError, warn
from asgrad.kernels import inlined, is_builtin
from asgrad.kernels.vectors import add_scaled
from asgrad.methods import graphs
from asgrad.methods.base import AnyMethod, MethodInit
from asgrad.methods.gossip.networks import load_network
from asgrad.methods.graphs import Network
from asgrad.methods.graphs.mixing_matrix import check_weights, parse_graph
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.encoders.base import n_state_blocks
from asgrad.methods.parts.encoders.chained import chain_stages

MAX_SPECTRUM_NODES = 1000
"""Largest number of workers for which computing all eigenvalues of W is cheap."""
UNSUPPORTED_PARTS = {
    "stepsize": "it has no server delay to adapt the stepsize to",
    "work": "each worker computes exactly one gradient per round",
    "encoder": "its workers send models, not gradients; use choco for compression or lost messages",
    "correction": "each gradient is applied to the model at which it was computed",
    "optimizer": "there is no server optimizer and each worker updates its own model",
}
"""Kinds of recipe components that gossip methods do not support, with the reason for each."""


def rule_type(f: Any) -> Any:
    """Return the signature of a gossip rule for the Numba float type `f` (float32 or float64).

    rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g) is called for every node in
    every round.

    - parameters: float64 array returned by `Gossip.parameters`.
    - turn, n_turns: zero-based index of the round within its step, and the rounds per step.
    - minus_gamma: −γ for each lane, shape (n_lanes,).
    - sent: the node's message z, shape (n_sent, dim, n_lanes). Read-only unless `sends_last`.
    - mixed: Σ_j W_ij z_j, same shape. The rule overwrites it with the node's next message. With
      `sends_last`, the rule runs before sending, and both arrays are the outgoing message.
    - state: the node's private vectors, shape (n_own, dim, n_lanes).
    - g: the node's gradient, shape (dim, n_lanes). May be overwritten.
    """
    blocks, block = types.Array(f, 3, "C"), types.Array(f, 2, "C")
    parameters, lanes = types.float64[::1], types.Array(f, 1, "C")
    return types.void(parameters, types.int64, types.int64, lanes, blocks, blocks, blocks, block)


@inlined
def plain_step(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
    """Take a plain SGD step from the mixed model; the default rule of gossip methods.

    The replay loop recognizes this rule and fuses it with the mixing.
    """
    add_scaled(mixed[0], minus_gamma, g)


@dataclass(frozen=True)
class Gossip(AnyMethod):
    """Base class of decentralized methods.

    A subclass is a frozen dataclass that defines `rule`; see `rule_type` for its signature.
    By default, a worker sends its model before it has the gradient. With ``sends_last = True``,
    `rule` runs first. `n_own` declares the number of state vectors, and ``fault_tolerant = True``
    lets the others continue after a worker fails.

    Examples
    --------
    Each worker averages with its neighbors, and then steps against the sign of its gradient.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> class SignGossip(ag.gossip.Gossip):
    ...     @staticmethod
    ...     def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
    ...         for i in range(g.shape[0]):
    ...             for lane in range(g.shape[1]):
    ...                 mixed[0, i, lane] += minus_gamma[lane] * np.sign(g[i, lane])
    >>> g = np.array([3.0, -4.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=4)
    >>> trace = ag.simulate(SignGossip("ring"), "fixed", n_workers=4, steps=1)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].tolist()
    [-0.5, 0.5]

    Parameters
    ----------
    graph : str, Graph, networkx.Graph, list of pairs or matrix
        Communication graph, such as "ring" or "torus:rows=4", or a mixing matrix W. It is stored as
        a string.
    weights : str
        Edge weighting: "metropolis", "third", "half" or "lazy"; see `ag.graphs.Network`.
    slack : float in (0, 1]
        κ in the mixing matrix κ W + (1 − κ) I.

    Notes
    -----
    In simulation, a worker starts its next round when it has its gradient and its neighbors'
    messages. Its messages share its link, so an exchange takes latency + neighbors × bytes /
    bandwidth. For `defacto`, the neighbors are a worker's children in the tree, and `ad-psgd` has
    one at a time.

    If the rounds continue without a worker, each neighbor adds that worker's weight to its own, so
    W stays symmetric and doubly stochastic. `trace.absences` records which workers were offline.

    In simulation, an outage discards the gradient in progress. An outage that starts while a worker
    waits takes effect at its next computation. If the neighbors wait, the worker repeats its round,
    so only the timing changes. The gradient takes as long as before, so one that is far longer than
    the uptime never finishes. If the neighbors do not wait, the worker rejoins with its old model
    in the first round that no worker has started. If all workers are offline, the first to return
    restarts the round. With `ad-psgd`, a worker whose partner is offline steps alone.

    On threads, a failed gradient is retried up to `restarts` times in total (default 3); `defacto`
    draws a new batch. A worker that exceeds that count or its timeout (`timeout_factor`) has failed
    permanently. The run then ends with the status "too few workers" if the method needs every
    worker, if the graph becomes disconnected, or if a round-based method has a schedule with
    `by=gradients`. A non-finite gradient ends the run as diverged before it reaches a model.

    On Ray, a dead actor is replaced up to `restarts` times, and all workers roll back to the last
    evaluation or checkpoint. `on_step` may therefore see a step twice. A gradient that keeps
    failing ends the run.

    `ad-psgd` on Ray does not roll back, because its models survive an actor's death. The driver
    orders the pairwise averaging steps. A replacement repeats the interrupted job, and after
    `restarts` failures the other workers continue without it. The run ends only if a machine that
    holds models is lost, or if the replacement for an averaging partner gets no process within
    `wait_timeout` seconds. The driver then recomputes the steps since the last evaluation or
    checkpoint.
    """

    graph: Any = "ring"
    weights: str = "metropolis"
    slack: float = 1.0

    unsupported_parts: ClassVar[Mapping[str, str]] = UNSUPPORTED_PARTS
    own_models: ClassVar[bool] = True
    """Whether each worker has a local model. If False, all workers share one sequence of steps."""
    n_sent: ClassVar[int] = 1
    """Number of model-sized vectors that a node sends to its neighbors per round."""
    n_own: ClassVar[int] = 0
    """Number of model-sized vectors in a node's private state."""
    n_own_models: ClassVar[int] = 0
    """Number of leading private vectors that are initialized to x_0; the rest start at 0."""
    rests: ClassVar[bool] = False
    """Whether gradients are computed at the first private vector instead of the sent model."""
    sends_last: ClassVar[bool] = False
    """Whether a node needs the round's gradient before it can send its message."""
    tells_changes: ClassVar[bool] = False
    """Whether the rule writes the change of the message to g, for the recipe's encoder to compress.

    The model is then the first private vector.
    """
    adds_up: ClassVar[bool] = False
    """Whether the first private vector accumulates everything that mixing has added to the model.

    The method must send after computing its gradient (`sends_last`), and send only the model.
    """
    sequential: ClassVar[bool] = False
    """Whether a step computes all its gradients first, and then gossips `exchanges` times.

    The rule also runs after each exchange, with turn = n_turns, n_turns + 1, … and no new gradient.
    The method must send after computing its gradients (`sends_last`), once per step.
    """
    in_pairs: ClassVar[bool] = False
    """Whether nodes average in pairs without waiting, instead of running in rounds."""
    lag: ClassVar[int] = 0
    """Number of steps by which a gradient's effect on the mean model is delayed."""
    strays_by_steps: ClassVar[bool] = False
    """Whether the workers' models differ only by gradient steps that are not yet mixed.

    Their root mean square distance from the mean model is then at most 2 M t_mix γ, for gradient
    norm bound M and mixing time t_mix.
    """
    fault_tolerant: ClassVar[bool] = False
    """Whether the other workers continue while one is offline, instead of waiting for it.

    Must be False if nodes hold parts of a global sum: losing a part would bias them permanently.
    """
    rule: ClassVar[Callable]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        rule = vars(cls).get("rule")
        function = getattr(rule, "__func__", rule)  # unwrap a staticmethod
        if isfunction(function):
            cls.rule = inlined(function)

    def __post_init__(self) -> None:
        caller = type(self).__name__
        if self.own_models and not callable(getattr(self, "rule", None)):
            raise AsgradError(f"{caller}: rule must be a function, got none; see ag.gossip.Gossip.")
        graph = parse_graph(caller, self.graph)
        if graph is self.graph and not is_builtin(type(graph)):
            _check_rebuilt(caller, graph)
        object.__setattr__(self, "graph", graph.label)
        check_weights(caller, self.weights, self.slack)

    def check_encoder(self, encoder: Encoder | None, dim: int | None = None) -> None:
        """Raise if an encoder is stateful or its variance is too large for gossip.

        Parameters
        ----------
        encoder : Encoder or None
            The recipe's encoder. It may only compress or drop messages.
        dim : int, optional
            Model dimension. If given, each stage must have a relative variance below 1.
        """
        if encoder is None:
            return
        if n_state_blocks(encoder) or encoder.twice or encoder.local_drift:
            raise AsgradError(
                f"{type(self).__name__}: the encoder must be stateless, got "
                f"+{label(encoder)}; use drops for lost messages, a compressor such as top-k "
                "without feedback, or power-sgd with reuse=false."
            )
        if dim is None:
            return
        for stage in chain_stages(encoder):
            if stage.variance(dim) >= 1:
                raise AsgradError(
                    f"{type(self).__name__}: the compression error must be smaller than the "
                    f"message, got +{label(stage)} with E‖C(v) − v‖² up to "
                    f"{stage.variance(dim):.3g} ‖v‖² in {dim} dimensions; compress less, or "
                    "use top-k or rand-k:unbiased=false."
                )

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Raise an error, because a decentralized method cannot drive a parameter server."""
        raise AsgradError(
            f"{type(self).__name__}: a decentralized method cannot run with a parameter "
            "server; use simulate, replay, compare or train, which run it without one."
        )

    def graph_constants(self, network: Network) -> dict[str, float]:
        """Return the method's settings that depend on the graph `network`, such as rounds per step.

        They are stored in the trace header, so that a replay needs no eigenvalues.
        """
        return {}

    def turns(self, constants: Mapping[str, float]) -> int:
        """Return the number of gossip rounds per step.

        `constants` is the dictionary of graph-dependent settings that `graph_constants` returns.
        """
        return int(constants.get("rounds", 1))

    def period(self, constants: Mapping[str, float]) -> int:
        """Return the number of local steps from one communication with the neighbors to the next.

        `constants` is the dictionary of graph-dependent settings that `graph_constants` returns.
        """
        return 1

    def exchanges(self, constants: Mapping[str, float]) -> int:
        """Return how many times in a row neighbors exchange messages when they communicate.

        `constants` is the dictionary of graph-dependent settings that `graph_constants` returns.
        More than one exchange requires `sequential`.
        """
        return 1

    def pull(self) -> float:
        """Return the consensus stepsize: how far models move toward their neighbors per round."""
        return 1.0

    def parameters(self, constants: Mapping[str, float]) -> np.ndarray:
        """Return the update rule's parameters; `constants` holds the graph-dependent settings."""
        return np.zeros(1)


def get_network(method: Gossip, n_workers: int) -> Network:
    """Return the graph of `method` as a `Network` with `n_workers` nodes."""
    try:
        return load_network(method.label, method.graph, n_workers, method.weights, method.slack)
    except AsgradError as error:
        raise AsgradError(f"{type(method).__name__}: {error}") from error


def _check_rebuilt(caller: str, graph: graphs.Graph) -> None:
    """Warn if the label of a user's `graph`, which is all that a method keeps, means another."""
    with suppress(AsgradError):  # the run reports a label that it cannot parse
        rebuilt = parse_graph(caller, graph.label)
        if type(rebuilt) is not type(graph) or repr(vars(rebuilt)) != repr(vars(graph)):
            warn(
                f"{caller}: the graph is built again from its label {graph.label!r}, which does "
                f"not describe this {type(graph).__name__}; make it a dataclass with its own name."
            )
