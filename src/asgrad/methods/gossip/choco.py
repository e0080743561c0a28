# mypy: allow-untyped-defs
"""CHOCO-SGD: gossip with compressed messages."""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    track_defaults,
)
from asgrad._base.instability import warn_of_instability
from asgrad._base.notes import with_advice
from asgrad.errors import AsgradError, check_positive
from asgrad.kernels import noinline
from asgrad.kernels.vectors import add_scaled, flattened
from asgrad.methods.gossip.base import UNSUPPORTED_PARTS, Gossip, get_network
from asgrad.methods.parts.encoders import Drops, Encoder
from asgrad.methods.parts.encoders.chained import chain_stages
from asgrad.methods.parts.encoders.sparse import Sparse
from asgrad.methods.theorems import Theorem, drifting


@noinline
def _consensus_step(x, g, sent, mixed, delta):
    """Move the model toward its neighbors' estimates, and write the change to be sent to `g`.

    x += δ (W x̂ − x̂) and g = x − x̂, where x̂ = `sent` is the neighbors' estimate of the model.
    """
    size = x.size
    model, change = flattened(x), flattened(g)
    estimate, mean = flattened(sent), flattened(mixed)
    for i in range(size):
        model[i] += delta * (mean[i] - estimate[i])
        change[i] = model[i] - estimate[i]


@track_defaults("share")
@dataclass(frozen=True)
class Choco(Gossip, HasDefaults):
    """CHOCO-SGD is decentralized SGD that sends compressed model differences to its neighbors.

    X⁺ = X − γ G(X) + δ (W − I) X̂ and X̂⁺ = X̂ + C(X⁺ − X̂). X̂ holds the public estimates of the
    models, which all neighbors know. C is the recipe's encoder, as in
    "choco:ring,share=0.2+top-k:share=0.1". The compression error stays in X − X̂, so the encoder
    needs no error feedback. With "choco+drops", a lost message is lost for all neighbors; they keep
    their previous estimate, and the sender is notified.

    Use it when sending a full model takes longer than computing a gradient. As with `DPSGD`, the
    models do not reach consensus on non-IID data.

    Examples
    --------
    Sending a model of 1,000 float64 values takes 8 s. With two bytes per value, it takes 2 s.

    >>> import asgrad as ag
    >>> method = ag.gossip.Choco("ring")  # or "choco:ring"
    >>> times = "fixed+links:size=8000,bandwidth=1000"
    >>> ag.simulate(method, times, n_workers=2, steps=2).step_times.tolist()
    [8.0, 16.0]
    >>> recipe = method, "bf16:feedback=false"
    >>> ag.simulate(recipe, times, n_workers=2, steps=2).step_times.tolist()
    [2.0, 4.0]

    Parameters
    ----------
    graph, weights, slack
        Communication graph and mixing weights; see `Gossip`.
    share : float in (0, 1]
        Consensus stepsize δ. Stronger compression requires a smaller δ: above about twice the
        fraction of coordinates that is sent, the models diverge from each other.

    References
    ----------
    Koloskova, Stich and Jaggi, arXiv 1902.00340, Algorithm 2. Deviations: X̂ is taken from the
    previous round, so that communication overlaps with computation, and it starts at x_0.
    """

    share: float = DefaultFloat(0.5)

    name: ClassVar[str] = "choco"
    reference: ClassVar[str] = "arXiv 1902.00340"
    theorems: ClassVar[tuple[Theorem, ...]] = (drifting(),)
    left_out: ClassVar[float] = 0.0
    """The bound c on the compression error, E‖C(v) − v‖² <= c ‖v‖²; see `with_encoder_error`."""
    fault_tolerant: ClassVar[bool] = True
    unsupported_parts: ClassVar[Mapping[str, str]] = {
        k: v for k, v in UNSUPPORTED_PARTS.items() if k != "encoder"
    }
    n_own: ClassVar[int] = 1
    n_own_models: ClassVar[int] = 1
    rests: ClassVar[bool] = True
    tells_changes: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if not (share := check_positive("Choco", "share", self.share)) <= 1:
            raise AsgradError(f"Choco: share must lie in (0, 1], got {share:g}.")

    def check_encoder(self, encoder: Encoder | None, dim: int | None = None) -> None:
        """Validate the encoder as `Gossip` does, and warn if `share` is too large for it.

        A coordinate that is sent every m-th round moves by m δ times the distance to its neighbors'
        last known value. It overshoots if m δ > 1 and diverges if m δ > 2.
        """
        super().check_encoder(encoder, dim)
        if dim is None:
            return
        sent = 1.0
        for stage in chain_stages(encoder):
            if isinstance(stage, Sparse):
                sent *= stage.n_kept(dim) / dim
            elif isinstance(stage, Drops):
                sent *= 1.0 - stage.share
        if self.share > 2.0 * sent * (1.0 + 1e-9):
            warn_of_instability(
                with_advice(
                    f"Choco: share={self.share:g} may make the models diverge when each round "
                    f"sends only {sent:.2g} of a model",
                    f"use share={sent:.2g}",
                    "; ",
                ),
                stacklevel=1,  # a fixed location, so that the warning appears once for all callers
            )

    def with_encoder_error(self, encoder: Encoder, dim: int) -> Choco:
        """Return a copy whose theorem accounts for the error of `encoder` in dimension `dim`."""
        method, errors = copy(self), [encoder.contraction(dim), encoder.variance(dim)]
        object.__setattr__(method, "left_out", float(np.fmin.reduce([1.0, *errors])))
        return method

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the theorem's constants for how far the workers' models drift apart.

        They are A, N and Z in docs/reference/derivations.md, and infinite if the models may
        diverge.
        """
        rates = self.share * (1.0 - get_network(self, n_workers).ends)
        max_rate, gap = float(rates.max()), float((1.0 - abs(1.0 - rates)).min())
        root, overshoot = math.sqrt(self.left_out), 2.0 / (2.0 - max_rate)
        growth = root * (1.0 + max_rate * overshoot)
        residual = root / (1.0 - growth) if growth < 1.0 else math.inf
        residual *= max(1.0, 0.5 * max_rate * overshoot)
        gain = 1.0 / gap + overshoot * residual
        noise = 1.0 / math.sqrt(gap * (2.0 - gap)) + math.sqrt(overshoot) * residual
        return {"A": gain, "N": noise**2, "Z": gain**2}

    def pull(self) -> float:
        """Return δ, the fraction by which models move toward their neighbors per round."""
        return self.share

    def parameters(self, constants: Mapping[str, float]) -> np.ndarray:
        """Return the consensus stepsize δ as the update rule's parameter array."""
        return np.array([self.share], np.float64)

    @staticmethod
    def rule(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
        """Take a gradient step and a consensus step, and write the change to be sent to `g`.

        `parameters`, `turn`, `n_turns`, `minus_gamma`, `sent`, `mixed` and `state` are described in
        `gossip.base.rule_type`.
        """
        add_scaled(state[0], minus_gamma, g)
        _consensus_step(state[0], g, sent[0], mixed[0], parameters[0])
