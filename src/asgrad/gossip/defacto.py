"""DeFacto: gradients first, then an exact mean over a tree."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.gossip.base import Gossip, get_network
from asgrad.graphs import Network
from asgrad.kernels import compiled
from asgrad.methods.base import RULE, MethodInit
from asgrad.methods.decisions import assign
from asgrad.methods.gather import gather
from asgrad.theorems import Theorem, smooth

# state: n R, gradients of this step, R, then how many of them each worker has given
_ALL, _COUNT, _EACH, _GIVEN = 0, 1, 2, 3


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Let every worker compute R gradients, then step with their mean."""
    given = state[_GIVEN:]
    given[worker] += 1
    if gather(state, _ALL, _COUNT, out):
        for i in range(given.size):
            given[i] = 0
            assign(out, i)
    elif given[worker] < state[_EACH]:
        assign(out, worker)


@dataclass(frozen=True)
class DeFacto(Gossip):
    """DeFacto: each worker computes R gradients; their mean is gathered along a tree, and spread.

    All models are one, and their steps those of a server with batches of n R gradients; so a recipe
    may have other parts. Its bound is the best that is possible. The tree is one of shortest ways
    to worker 0; the mean takes twice its height in messages, and all wait for the slowest worker.

    Parameters
    ----------
    graph : see `Gossip`
    weights, slack
        Without a meaning here: the mean is exact.
    rounds : int >= 1, optional
        R; by default twice the height of the tree, as many as there are messages in a row.

    References
    ----------
    Lu and De Sa, arXiv 2006.08085, Algorithm 1. Deviations: a worker goes on as soon as the mean
    has reached it.
    """

    rounds: int | None = None

    name: ClassVar[str] = "defacto"
    reference: ClassVar[str] = "arXiv 2006.08085"
    theorems: ClassVar[tuple[Theorem, ...]] = (smooth("σ**2 / (n * R)", data=""),)
    refuses: ClassVar[Mapping[str, str]] = {"work": "its workers compute `rounds` gradients"}
    own_models: ClassVar[bool] = False
    tells_late: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.rounds is not None:
            check_integer("DeFacto", "rounds", self.rounds, minimum=1)

    def bound(self, network: Network) -> dict[str, float]:
        """Return R."""
        return {"rounds": float(self.rounds or max(1, 2 * network.tree.height))}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening of a real run, where whoever counts the gradients takes their mean."""
        rounds = self.turns(self.bound(get_network(self, n_workers)))
        state = np.zeros(_GIVEN + n_workers, np.int64)
        state[_ALL], state[_EACH] = n_workers * rounds, rounds
        return MethodInit(state, np.arange(n_workers), _rule, 0)

    def defaults(self, n_workers: int) -> str:
        """Return what R comes to if it was left open, else nothing."""
        if self.rounds is not None:
            return ""
        return f"R = {self.bound(get_network(self, n_workers))['rounds']:g}"

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorems call the parameters."""
        return {"R": self.bound(get_network(self, n_workers))["rounds"]}

    def period(self, bound: Mapping[str, float]) -> int:
        """Return R: the mean is taken once all gradients of a step are there."""
        return self.turns(bound)
