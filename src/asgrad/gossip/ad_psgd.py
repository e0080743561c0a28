"""AD-PSGD: whoever is ready meets one neighbour, and nobody waits."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar
from weakref import WeakKeyDictionary

import numpy as np
from numba import types

from asgrad.errors import AsgradError
from asgrad.gossip.base import UNSUPPORTED_PARTS, Gossip, plain_step
from asgrad.kernels import compiled, inlined
from asgrad.theorems import Theorem
from asgrad.theorems.formulas import AnyRun
from asgrad.trace import Trace
from asgrad.trace.validation import check

_MOST_SHARES, _MOST_LOOKED_AT = 5_000_000, 2_000_000_000
"""How many numbers what a theorem asks of a run may take at once, and how many it may look at."""
_KNOWN: WeakKeyDictionary[Trace, dict[str, float]] = WeakKeyDictionary()
"""What was found of runs: it takes a few seconds, and is asked for over and over."""
_I, _F, _FF = types.int64[::1], types.float64[::1], types.float64[:, ::1]


def _shares_apart(run: Trace) -> dict[str, float]:
    """Return A and N of docs/theory.md, from how much of each gradient stands in which model.

    And T_0, of how many steps they speak: all, unless that would take too long.
    """
    n, meetings, rows = run.n_workers, run.mixings, run.contributions
    who = run.jobs.worker[rows.job].astype(np.int64)
    read = run.jobs.read_step[rows.job].astype(np.int64)
    other, met = who.copy(), meetings.first_step
    other[met] = np.where(meetings.worker == who[met], meetings.other, meetings.worker)
    width = max(1, min(who.size, _MOST_SHARES // n))
    shares, seen, columns = np.zeros((n, width)), np.zeros((n, width)), np.zeros((1, width))
    begun, found = np.argsort(read, kind="stable"), np.zeros(3)
    n_steps = _follow(who, other, read, begun, shares, seen, columns, found, _MOST_LOOKED_AT)
    of_rows, of_columns, mean_square = found.tolist()
    return {"A": math.sqrt(of_rows * of_columns), "N": mean_square, "T_0": float(n_steps)}


@inlined
def _is_even(shares, seen, column, little):
    """Say whether a step stands in all models alike, and where gradients are taken."""
    even = 1.0 / shares.shape[0]
    for node in range(shares.shape[0]):
        apart = max(abs(shares[node, column] - even), abs(seen[node, column] - even))
        if apart > little:
            return False
    return True


@inlined
def _move(rows, by):
    """Move all columns to the front, and leave zeros behind them."""
    width = rows.shape[1]
    for row in range(rows.shape[0]):
        for s in range(width):
            rows[row, s] = rows[row, s + by] if s + by < width else 0.0


@compiled(types.int64(_I, _I, _I, _I, _FF, _FF, _FF, _F, types.int64))
def _follow(who, other, read, begun, shares, seen, columns, found, most):
    """Note the largest Σ_s |c_ts|, the largest Σ_t |c_ts| and N; return how many steps count.

    What stands everywhere alike is looked at no more: in all it would add 1e-9 to a sum at most.
    """
    even, little = 1.0 / shares.shape[0], 1e-9 / max(1, who.size)
    first, low, n_begun, squares = 0, 0, 0, 0.0  # step `first` has column 0, `low` still counts
    for step in range(who.size):
        while low < step and _is_even(shares, seen, low - first, little):
            low += 1
        if step - first == shares.shape[1] and low > first:
            for rows in (shares, seen, columns):
                _move(rows, low - first)
            first, most = low, most - shares.size
        begin, end, node, met = low - first, step - first, who[step], other[step]
        most -= end - begin
        if end == shares.shape[1] or most < 0:
            return step
        while n_begun < who.size and read[begun[n_begun]] == step:
            starts = who[begun[n_begun]]
            for s in range(begin, end):
                seen[starts, s] = shares[starts, s]
            n_begun += 1
        total, largest = 0.0, found[1]
        for s in range(begin, end):
            apart = abs(seen[node, s] - even)
            total += apart
            squares += apart * apart
            columns[0, s] += apart
            largest = max(largest, columns[0, s])
            shares[node, s] = shares[met, s] = 0.5 * (shares[node, s] + shares[met, s])
        shares[node, end] = 1.0
        found[0], found[1] = max(found[0], total), largest
        found[2] = max(found[2], squares / (step + 1))
    return who.size


@dataclass(frozen=True)
class ADPSGD(Gossip):
    """AD-PSGD: a worker that is ready and a random neighbour take their mean; then it steps.

    Its gradient was taken at its model as it was when it began; others may have changed that since.
    A step is one gradient. The edges of a node are drawn alike, whatever they weigh.

    For workers of unequal speed: nobody waits. Where their data differ fast ones are heard more
    often, and models end apart: take `D2` or `DeTAG` then.

    Parameters
    ----------
    graph, weights, slack
        See `Gossip`; a pair takes its mean, so that weights and slack must be left as they are.

    References
    ----------
    Lian et al., arXiv 1710.06952, Algorithm 1. Deviations: a pair meets at one moment, so that no
    two meetings can wait for one another, and the graph need not have two sides.
    """

    name: ClassVar[str] = "ad-psgd"
    reference: ClassVar[str] = "arXiv 1710.06952"
    theorems: ClassVar[tuple[Theorem, ...]] = (
        Theorem(
            "gossip in pairs, docs/theory.md",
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
                "unbiased gradients, whose noise and times do not depend on one another",
                "workers that are always there, and go on meeting as in the run that was looked at",
            ),
        ),
    )
    asks_for_trace: ClassVar[bool] = True
    fault_tolerant: ClassVar[bool] = True
    rule: ClassVar[Callable] = plain_step
    refuses = UNSUPPORTED_PARTS | {"correction": "its workers mix models that read others' steps"}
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
                f"ADPSGD: {name} must be left out, since a pair takes its mean, got "
                f"{getattr(self, name)}."
            )

    def symbols_of_run(self, run: AnyRun) -> dict[str, float]:
        """Return A, N and T_0 of docs/theory.md, which chance and the times say."""
        if not isinstance(run, Trace):
            raise AsgradError(
                "ADPSGD: its theorem asks who met whom, which a trace says; give that, got a "
                f"{type(run).__name__}."
            )
        if run not in _KNOWN:
            check(run.tables, run.n_workers, "ADPSGD: trace")  # or a kernel looks where nothing is
            _KNOWN[run] = _shares_apart(run)
        return _KNOWN[run]
