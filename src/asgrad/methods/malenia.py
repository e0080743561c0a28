# mypy: allow-untyped-defs
"""Malenia SGD: the variant of Rennala SGD that weights all workers equally."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, MethodInit
from asgrad.methods.decisions import assign, clear, drop, hold, restart, take_step, weigh
from asgrad.methods.rennala import Rennala
from asgrad.methods.theorems import Theorem, smooth
from asgrad.methods.tuning import TuningRange

# State layout: S, the stop_stale flag, n, the number of workers without a gradient at the current
# model, the total number of gradients at that model, and the per-worker counts B_i.
_BATCH, _STOP, _N, _MISSING, _GATHERED, _SIZES = 0, 1, 2, 3, 4, 5


@inlined
def _is_batch_complete(state):
    """Return True if the batch is complete, so that the server can step.

    It is complete when the harmonic mean of the n workers' gradient counts exceeds S/n, where S is
    the batch size.
    """
    n = state[_N]
    # The harmonic mean is at most the arithmetic mean, so most arrivals skip the O(n) loop.
    if state[_MISSING] > 0 or state[_GATHERED] <= state[_BATCH]:
        return False
    inverse = 0.0
    for i in range(n):
        inverse += 1.0 / state[_SIZES + i]
    # The margin keeps rounding from turning an exact equality into "greater than".
    return np.float64(n) * n > state[_BATCH] * inverse * (1.0 + 1e-12)


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Sum each worker's gradients at the current model; step with the mean of their means."""
    if read_step < step:
        drop(out)
        assign(out, worker)
        return
    hold(out, worker)
    state[_MISSING] -= state[_SIZES + worker] == 0
    state[_SIZES + worker] += 1
    state[_GATHERED] += 1
    if not _is_batch_complete(state):
        assign(out, worker)
        return
    n = state[_N]
    for i in range(n):
        weigh(out, i, 1.0 / (n * state[_SIZES + i]))
    take_step(out)
    for i in range(n):
        clear(out, i)
        state[_SIZES + i] = 0
    state[_MISSING] = n
    state[_GATHERED] = 0
    if state[_STOP] == 0:
        assign(out, worker)
        return
    for i in range(n):
        restart(out, i)


@dataclass(frozen=True)
class Malenia(Rennala):
    """Malenia SGD collects a batch at one model and weights all workers equally (non-IID data).

    All workers repeatedly compute gradients at x_k. As soon as the harmonic mean of their counts
    B_i, (1/n Σ 1/B_i)⁻¹, exceeds S/n, the server sets
    x_{k+1} = x_k − (γ/n) Σ_i (1/B_i) Σ_{j <= B_i} g_i(x_k; ξ_ij). Gradients of older models are
    dropped, so every applied gradient has delay 0.

    For non-convex problems with non-IID data, its time complexity is optimal among methods that
    wait for every worker. Fast workers reduce the noise without gaining weight. Stepsize: γ =
    min{1/L, εS/(2Lσ²)}, with S = max(n, ⌈σ²/ε⌉).

    Examples
    --------
    The first step is at 5 s. The fast worker's two gradients together weigh as much as the slow
    worker's one.

    >>> import asgrad as ag
    >>> method = ag.methods.Malenia()  # or "malenia"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 5]), n_workers=2, steps=1)
    >>> trace.contributions.weight.tolist()
    [0.25, 0.25, 0.5]

    Parameters
    ----------
    batch : int >= 1, optional
        Batch size S. Defaults to the number of workers, in which case some B_i must reach 2. With a
        smaller S, the server steps as soon as every worker has reported.
    stop_stale : bool
        Cancel unfinished jobs at each step. Otherwise they finish and are dropped.

    References
    ----------
    Tyurin, Richtárik: Optimal Time Complexities of Parallel Stochastic Optimization Methods Under a
    Fixed Computation Model, arXiv 2305.12387. Deviations: none.
    """

    name: ClassVar[str] = "malenia"
    favors_fast_workers: ClassVar[bool] = False
    open_membership: ClassVar[bool] = False
    reference: ClassVar[str] = "Malenia SGD, arXiv 2305.12387"
    theorems: ClassVar[tuple[Theorem, ...]] = (smooth("σ**2 / S", data=""),)

    def tuning_range(self, n_workers: int) -> TuningRange | None:
        """Return n − 1, n and 4n for `batch`, unless the user set it."""
        if self.batch is not None:
            return None
        least = max(1, n_workers - 1)  # all smaller batches give the same steps
        return TuningRange("batch", (least, n_workers, 4 * n_workers), minimum=least)

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: no stored gradients, and one job per worker at x_0."""
        state = np.zeros(_SIZES + n_workers, np.int64)
        state[_BATCH], state[_STOP] = self.batch or n_workers, self.stop_stale
        state[_N] = state[_MISSING] = n_workers
        return MethodInit(state, np.arange(n_workers), _rule, n_workers)
