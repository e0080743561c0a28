# mypy: allow-untyped-defs
"""AD-PSGD: asynchronous decentralized SGD with pairwise averaging."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar
from weakref import WeakKeyDictionary

import numpy as np
from numba import types

from asgrad.errors import AsgradError
from asgrad.kernels import compiled, inlined
from asgrad.methods.gossip.base import UNSUPPORTED_PARTS, Gossip, plain_step
from asgrad.methods.theorems import Theorem
from asgrad.methods.theorems.formulas import AnyRun
from asgrad.trace import Trace
from asgrad.trace.validation import check_tables

_MAX_COEFFICIENTS, _MAX_OPERATIONS = 5_000_000, 2_000_000_000
"""Limits on memory (array elements) and work (elements visited) for the theorem's constants."""
_CONSTANTS_CACHE: WeakKeyDictionary[Trace, dict[str, float]] = WeakKeyDictionary()
"""Constants per trace, which take seconds to compute and are requested repeatedly."""
_I, _F, _FF = types.int64[::1], types.float64[::1], types.float64[:, ::1]


def _compute_mixing_constants(run: Trace) -> dict[str, float]:
    """Compute the constants of AD-PSGD's theorem by following the pairwise averaging of a trace.

    A and N measure how unevenly past gradients are spread over the workers' models (see
    docs/reference/derivations.md). T_0 is the number of steps that they cover: all of them, unless
    a limit on memory or work is reached.
    """
    n, mixings, rows = run.n_workers, run.mixings, run.contributions
    workers = run.jobs.worker[rows.job].astype(np.int64)
    read = run.jobs.read_step[rows.job].astype(np.int64)
    partners, pair_steps = workers.copy(), mixings.first_step
    partners[pair_steps] = np.where(
        mixings.worker == workers[pair_steps], mixings.other, mixings.worker
    )
    width = max(1, min(workers.size, _MAX_COEFFICIENTS // n))
    buffers = np.zeros((n, width)), np.zeros((n, width)), np.zeros((1, width))
    start_order, maxima = np.argsort(read, kind="stable"), np.zeros(3)
    n_steps = _track_coefficients(
        workers, partners, read, start_order, *buffers, maxima, _MAX_OPERATIONS
    )
    max_row_sum, max_column_sum, mean_square = maxima.tolist()
    return {"A": math.sqrt(max_row_sum * max_column_sum), "N": mean_square, "T_0": float(n_steps)}


@inlined
def _is_mixed(weights, read_weights, column, tolerance):
    """Return True if a gradient has weight 1/n in all models and all in-flight copies of them."""
    uniform = 1.0 / weights.shape[0]
    for node in range(weights.shape[0]):
        deviation = max(
            abs(weights[node, column] - uniform), abs(read_weights[node, column] - uniform)
        )
        if deviation > tolerance:
            return False
    return True


@inlined
def _shift_left(rows, by):
    """Shift all columns left by `by` positions, filling with zeros."""
    width = rows.shape[1]
    for row in range(rows.shape[0]):
        for s in range(width):
            rows[row, s] = rows[row, s + by] if s + by < width else 0.0


@compiled(types.int64(_I, _I, _I, _I, _FF, _FF, _FF, _F, types.int64))
def _track_coefficients(
    workers, partners, read, start_order, weights, read_weights, columns, maxima, budget
):
    """Follow each gradient's weight in every worker's model; return the number of steps covered.

    Let c_ts be the deviation from 1/n of the weight of gradient s in the model that step t read.
    `maxima` receives max_t Σ_s |c_ts|, max_s Σ_t |c_ts| and the largest running mean of Σ_s c_ts².
    Fully mixed gradients are no longer tracked; together they would add at most 1e-9 to a sum.
    """
    uniform, tolerance = 1.0 / weights.shape[0], 1e-9 / max(1, workers.size)
    # Column 0 holds step `first`; `low` is the oldest step that is still tracked.
    first, low, n_started, squares = 0, 0, 0, 0.0
    for step in range(workers.size):
        while low < step and _is_mixed(weights, read_weights, low - first, tolerance):
            low += 1
        if step - first == weights.shape[1] and low > first:
            for rows in (weights, read_weights, columns):
                _shift_left(rows, low - first)
            first, budget = low, budget - weights.size
        begin, end, node, partner = low - first, step - first, workers[step], partners[step]
        budget -= end - begin
        if end == weights.shape[1] or budget < 0:
            return step
        while n_started < workers.size and read[start_order[n_started]] == step:
            starter = workers[start_order[n_started]]
            for s in range(begin, end):
                read_weights[starter, s] = weights[starter, s]
            n_started += 1
        total, largest = 0.0, maxima[1]
        for s in range(begin, end):
            deviation = abs(read_weights[node, s] - uniform)
            total += deviation
            squares += deviation * deviation
            columns[0, s] += deviation
            largest = max(largest, columns[0, s])
            weights[node, s] = weights[partner, s] = 0.5 * (weights[node, s] + weights[partner, s])
        weights[node, end] = 1.0
        maxima[0], maxima[1] = max(maxima[0], total), largest
        maxima[2] = max(maxima[2], squares / (step + 1))
    return workers.size


@dataclass(frozen=True)
class ADPSGD(Gossip):
    """AD-PSGD is asynchronous decentralized SGD that averages with one random neighbor per step.

    When worker i finishes a gradient, it samples a neighbor j and atomically sets
    x_i, x_j ← (x_i + x_j)/2, then x_i ← x_i − γ g. The gradient was computed at the worker's model
    when the job started; other workers may have changed that model since. Each gradient is one
    step. Neighbors are sampled uniformly, regardless of edge weights.

    Use it for workers of unequal speed, since no worker waits. On non-IID data the result is biased
    toward fast workers and the models do not reach consensus; use `D2` or `DeTAG` instead.

    Examples
    --------
    Two workers need 2 s and 5 s per gradient. Neither waits for the other, and each gradient is a
    step.

    >>> import asgrad as ag
    >>> method = ag.gossip.ADPSGD("complete")  # or "ad-psgd:complete"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 5]), n_workers=2, steps=5)
    >>> trace.step_times.tolist()
    [2.0, 4.0, 5.0, 6.0, 8.0]

    Parameters
    ----------
    graph : str, Graph, networkx.Graph, list of pairs or matrix
        Communication graph; see `Gossip`.
    weights, slack
        Must keep their defaults, because a pair always takes the plain average.

    References
    ----------
    Lian et al., arXiv 1710.06952, Algorithm 1. Deviations: averaging is instantaneous, so it cannot
    deadlock and the graph does not have to be bipartite.
    """

    name: ClassVar[str] = "ad-psgd"
    reference: ClassVar[str] = "arXiv 1710.06952"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        Theorem(
            "pairwise gossip, docs/reference/derivations.md",
            stepsize={
                "speed": "2 / (L * (1 / n + sqrt(1 / n**2 + 8 * A**2)))",
                "noise": "n * sqrt(2 * F0 / (L * T * σ**2))",
                "drift": "(n * F0 / (2 * L**2 * T * N * σ**2))**(1/3)",
            },
            rate={
                "speed": "2 * n * F0 / (γ * T)",
                "noise": "L * γ * σ**2 / n",
                "drift": "2 * (L * γ)**2 * N * σ**2",
                "heterogeneity": "2 * ζ * (ζ + 2 * L * γ * sqrt(N) * σ)",
            },
            conditions=("L * γ / n + 2 * (A * L * γ)**2 <= 1", "T <= T_0"),
            assumes=(
                "unbiased gradients, with noise and job times that are mutually independent",
                "no worker outages, and pairwise averaging that continues as in the analyzed trace",
            ),
        ),
    )
    asks_for_trace: ClassVar[bool] = True
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step
    unsupported_parts = UNSUPPORTED_PARTS | {
        "correction": "other workers' updates change a model while its gradient is computed"
    }
    n_own: ClassVar[int] = 1
    n_own_models: ClassVar[int] = 1
    rests: ClassVar[bool] = True
    in_pairs: ClassVar[bool] = True
    strays_by_steps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.weights, self.slack) != ("metropolis", 1.0):
            name = "slack" if self.weights == "metropolis" else "weights"
            raise AsgradError(
                f"ADPSGD: {name} is not supported, because a pair always takes the plain "
                f"average, got {getattr(self, name)}; omit it."
            )

    def run_symbols(self, run: AnyRun) -> dict[str, float]:
        """Return the theorem's constants for how well the pairwise averaging in `run` mixed.

        They are A, N and T_0 in docs/reference/derivations.md.
        """
        if not isinstance(run, Trace):
            raise AsgradError(
                "ADPSGD: the theorem needs a Trace to determine which pairs averaged, got a "
                f"{type(run).__name__}; pass the trace."
            )
        if run not in _CONSTANTS_CACHE:
            check_tables(
                run.tables, run.n_workers, "ADPSGD: trace"
            )  # the kernel does not check indices
            _CONSTANTS_CACHE[run] = _compute_mixing_constants(run)
        return _CONSTANTS_CACHE[run]
