"""CHOCO-SGD: gossip with compressed messages."""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders import Drops, Encoder
from asgrad.encoders.chained import chain_stages
from asgrad.encoders.sparse import Sparse
from asgrad.errors import AsgradError, AsgradWarning, check_positive
from asgrad.gossip.base import UNSUPPORTED_PARTS, Gossip, get_network
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.theorems import Theorem, drifting


@noinline
def _draw_near(x, g, told, mixed, share):
    """x += δ (W x̂ − x̂), g = x − x̂."""
    size = x.size
    model, change = flattened(x), flattened(g)
    known, mean = flattened(told), flattened(mixed)
    for i in range(size):
        model[i] += share * (mean[i] - known[i])
        change[i] = model[i] - known[i]


@dataclass(frozen=True)
class Choco(Gossip):
    """CHOCO-SGD: X⁺ = X − γ G(X) + δ (W − I) X̂, and workers tell C(X⁺ − X̂), by which X̂ grows.

    X̂ is what all neighbours know of the models. C is the recipe's encoder, as in
    "choco:ring,share=0.2+top-k:share=0.1"; what it leaves out stays in X − X̂, so that it needs no
    error feedback of its own. With "choco+drops" messages are lost, each for all neighbours, who go
    on with what they knew; the worker learns of it.

    For links on which a whole model takes longer than a gradient. Where data differ models end
    apart, as with `DPSGD`.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`.
    share : float in (0, 1]
        δ: how far models go towards their neighbours' in a round. The more is left out of messages,
        the smaller it has to be, or models run apart: at most about twice the part that is sent.

    References
    ----------
    Koloskova, Stich and Jaggi, arXiv 1902.00340, Algorithm 2. Deviations: X̂ is that of the round
    before, so that messages travel while gradients are computed, and begins with x_0.
    """

    share: float = 0.5

    name: ClassVar[str] = "choco"
    reference: ClassVar[str] = "arXiv 1902.00340"
    theorems: ClassVar[tuple[Theorem, ...]] = (drifting(),)
    left_out: ClassVar[float] = 0.0
    """c of E‖C(v) − v‖² <= c ‖v‖², for the theorem: see `told_in`."""
    fault_tolerant: ClassVar[bool] = True
    refuses: ClassVar[Mapping[str, str]] = {k: v for k, v in UNSUPPORTED_PARTS.items() if k != "encoder"}
    n_own: ClassVar[int] = 1
    n_own_models: ClassVar[int] = 1
    rests: ClassVar[bool] = True
    tells_changes: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (share := check_positive("Choco", "share", self.share)) <= 1:
            raise AsgradError(f"Choco: share must lie in (0, 1], got {share:g}.")

    def check_encoder(self, encoder: Encoder | None, dim: int | None = None) -> None:
        """Warn, too, where so little of a model is sent at once that models may run apart.

        A number that is told every m-th round goes m δ of the way to what its neighbours had, and
        beyond it if that is more than 1 or 2.
        """
        super().check_encoder(encoder, dim)
        if dim is None:
            return
        sent = 1.0
        for link in chain_stages(encoder):
            if isinstance(link, Sparse):
                sent *= link.n_kept(dim) / dim
            elif isinstance(link, Drops):
                sent *= 1.0 - link.share
        if self.share > 2.0 * sent * (1.0 + 1e-9):
            warnings.warn(
                f"Choco: share={self.share:g} may drive models apart where a round tells "
                f"{sent:.2g} of a model; take share={sent:.2g}.",
                AsgradWarning,
                stacklevel=1,  # once, whoever asks
            )

    def told_in(self, encoder: Encoder, dim: int) -> Choco:
        """Return the same with theorems for messages that an encoder makes, in this dimension."""
        found, errors = copy(self), [encoder.contraction(dim), encoder.variance(dim)]
        object.__setattr__(found, "left_out", float(np.fmin.reduce([1.0, *errors])))
        return found

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return A, N and Z of docs/theory.md; infinite where models might go apart."""
        apart = self.share * (1.0 - get_network(self, n_workers).ends)
        most, gap = float(apart.max()), float((1.0 - abs(1.0 - apart)).min())
        root, swing = math.sqrt(self.left_out), 2.0 / (2.0 - most)
        grows = root * (1.0 + most * swing)
        kept = root / (1.0 - grows) if grows < 1.0 else math.inf
        kept *= max(1.0, 0.5 * most * swing)
        gain = 1.0 / gap + swing * kept
        noise = 1.0 / math.sqrt(gap * (2.0 - gap)) + math.sqrt(swing) * kept
        return {"A": gain, "N": noise**2, "Z": gain**2}

    def pull(self) -> float:
        """Return δ."""
        return self.share

    def parameters(self, bound: Mapping[str, float]) -> np.ndarray:
        """Return δ."""
        return np.array([self.share], np.float64)

    @staticmethod
    def rule(numbers, turn, n_turns, down, told, mixed, own, g):
        """x − γ g + δ (W x̂ − x̂), and how far it is from x̂."""
        add_scaled(own[0], down, g)
        _draw_near(own[0], g, told[0], mixed[0], numbers[0])
