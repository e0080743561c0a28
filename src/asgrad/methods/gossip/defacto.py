# mypy: allow-untyped-defs
"""DeFacto: local gradient batches, averaged exactly over a spanning tree."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, MethodInit
from asgrad.methods.batching import add_to_batch
from asgrad.methods.decisions import assign
from asgrad.methods.gossip.base import Gossip, get_network
from asgrad.methods.graphs import Network
from asgrad.methods.theorems import Theorem, smooth

# State layout: n R, the gradient count of this step, R, and the gradient count of each worker.
_TOTAL, _COUNT, _PER_WORKER, _COUNTS = 0, 1, 2, 3


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Collect R gradients from every worker, then step with their mean."""
    counts = state[_COUNTS:]
    counts[worker] += 1
    if add_to_batch(state, _TOTAL, _COUNT, out):
        for i in range(counts.size):
            counts[i] = 0
            assign(out, i)
    elif counts[worker] < state[_PER_WORKER]:
        assign(out, worker)


@dataclass(frozen=True)
class DeFacto(Gossip):
    """DeFacto computes R gradients per worker and averages them exactly over a spanning tree.

    x_{k+1} = x_k − γ/(n R) Σ_i Σ_{r <= R} g_i(x_k; ξ_ir). All workers hold the same model, and the
    steps equal those of a server with batch size n R, so the recipe may include server-side parts.
    Its convergence bound is optimal.

    The tree consists of shortest paths to worker 0. Reducing and broadcasting the mean takes twice
    the tree's height in sequential messages, and all workers wait for the slowest.

    Examples
    --------
    A gradient takes 1 s and a message 0.5 s. A step needs three gradients per worker, and then four
    messages in sequence: up and down a tree of height 2.

    >>> import asgrad as ag
    >>> method = ag.gossip.DeFacto("ring", rounds=3)  # or "defacto:ring,rounds=3"
    >>> trace = ag.simulate(method, "fixed+links:latency=0.5", n_workers=5, steps=2)
    >>> trace.step_times.tolist()
    [5.0, 10.0]

    Parameters
    ----------
    graph : str, Graph, networkx.Graph, list of pairs or matrix
        Communication graph; see `Gossip`.
    weights, slack
        Ignored, because the average is exact.
    rounds : int >= 1, optional
        Gradients per worker and step, R. Defaults to twice the height of the tree.

    References
    ----------
    Lu and De Sa, arXiv 2006.08085, Algorithm 1. Deviations: a worker continues as soon as it has
    received the mean.
    """

    rounds: int | None = None

    name: ClassVar[str] = "defacto"
    reference: ClassVar[str] = "arXiv 2006.08085"
    theorems: ClassVar[tuple[Theorem, ...]] = (smooth("σ**2 / (n * R)", data=""),)
    unsupported_parts: ClassVar[Mapping[str, str]] = {
        "work": "its parameter `rounds` sets the number of gradients per worker"
    }
    own_models: ClassVar[bool] = False
    sends_last: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rounds is not None:
            check_integer("DeFacto", "rounds", self.rounds, minimum=1)

    def graph_constants(self, network: Network) -> dict[str, float]:
        """Return {"rounds": R}, the number of gradients per worker and step on `network`."""
        return {"rounds": float(self.rounds or max(1, 2 * network.tree.height))}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state for training, where a server loop computes the average."""
        rounds = self.turns(self.graph_constants(get_network(self, n_workers)))
        state = np.zeros(_COUNTS + n_workers, np.int64)
        state[_TOTAL], state[_PER_WORKER] = n_workers * rounds, rounds
        return MethodInit(state, np.arange(n_workers), _rule, 0)

    def defaults(self, n_workers: int) -> str:
        """Describe the default of `rounds` for display; empty if the user set it."""
        if self.rounds is not None:
            return ""
        return f"R = {self.graph_constants(get_network(self, n_workers))['rounds']:g}"

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return R, the gradients per worker and step, for use in the formulas of the theorem."""
        return {"R": self.graph_constants(get_network(self, n_workers))["rounds"]}

    def period(self, constants: Mapping[str, float]) -> int:
        """Return the number of rounds in a step, because workers communicate once per step."""
        return self.turns(constants)
