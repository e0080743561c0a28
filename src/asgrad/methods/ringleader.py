# mypy: allow-untyped-defs
"""Ringleader ASGD: a table of per-worker means, refreshed in rounds of n steps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import assign, clear, hold, take_step, weigh
from asgrad.methods.theorems import Theorem, balanced, balanced_with_noise

# State layout: n, the first entry of the active table (0 or n; the spare table is the other half),
# its number of filled entries, and the number of workers served in phase 2 (0 in phase 1). One
# record per worker follows, so that an arrival touches one cache line: its gradient count in the
# active table, and 0 until it is served, then 1 + its gradient count in the spare table.
_N, _TABLE, _FILLED, _SERVED, _RECORDS = 0, 1, 2, 3, 4
_SIZE, _SPARE, _RECORD_SIZE = 0, 1, 2


@inlined
def _swap_tables(state, out):
    """End a round: discard its gradient sums, and activate those collected for the next round."""
    n = state[_N]
    filled = 0
    for i in range(n):
        record = _RECORDS + _RECORD_SIZE * i
        clear(out, state[_TABLE] + i)
        state[record + _SIZE] = state[record + _SPARE] - 1
        state[record + _SPARE] = 0
        filled += state[record + _SIZE] > 0
    state[_TABLE] = n - state[_TABLE]
    state[_FILLED] = filled
    state[_SERVED] = 0


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Collect a gradient from every worker, then take one step per worker with their averages.

    These are the two phases of a round; see `Ringleader`.
    """
    n = state[_N]
    table = state[_TABLE]
    record = _RECORDS + _RECORD_SIZE * worker
    if state[record + _SPARE] > 0:
        hold(out, n - table + worker)
        state[record + _SPARE] += 1
        assign(out, worker)
        return
    hold(out, table + worker)
    state[record + _SIZE] += 1
    if state[_SERVED] == 0:
        state[_FILLED] += state[record + _SIZE] == 1
        if state[_FILLED] < n:
            assign(out, worker)
            return
        for i in range(n):
            weigh(out, table + i, 1.0 / (n * state[_RECORDS + _RECORD_SIZE * i + _SIZE]))
    else:
        weigh(out, table + worker, 1.0 / (n * state[record + _SIZE]))
    take_step(out)
    assign(out, worker)
    state[record + _SPARE] = 1
    state[_SERVED] += 1
    if state[_SERVED] == n:
        _swap_tables(state, out)


@dataclass(frozen=True)
class Ringleader(CompiledMethod):
    """Ringleader ASGD steps with a table of per-worker mean gradients (non-IID data).

    The table holds a gradient sum G_i and a count b_i for each worker. A round has two phases.

    1. Each arrival is added to its worker's entry, and the worker continues at the current model,
       until every b_i >= 1.
    2. The server takes exactly n steps x ← x − γ (1/n) Σ_i G_i / b_i. The arrival that ended phase
       1 triggers the first step. Each other worker triggers one step with its next gradient, which
       is added to its entry first. A worker that has triggered its step continues at the new model,
       and its further gradients go to a spare table, which replaces the table after the n steps.

    The delay is at most 2n − 2. The time complexity is optimal for non-convex problems with non-IID
    data. Stepsize: γ = min{1/(8nL), …}.

    Examples
    --------
    Each round has two steps: one when the slow worker completes the table, at 7 s and 14 s, and one
    at the fast worker's next arrival.

    >>> import asgrad as ag
    >>> method = ag.methods.Ringleader()  # or "ringleader"
    >>> trace = ag.simulate(method, ag.times.Fixed([3, 7]), n_workers=2, steps=4)
    >>> trace.step_times.tolist()
    [7.0, 9.0, 14.0, 15.0]

    References
    ----------
    Maranjyan, Richtárik: Ringleader ASGD, arXiv 2509.22860. Deviations: none.
    """

    name: ClassVar[str] = "ringleader"
    reference: ClassVar[str] = "Ringleader ASGD, arXiv 2509.22860"
    favors_fast_workers: ClassVar[bool] = False
    theorems: ClassVar[tuple[Theorem, ...]] = (
        balanced("(2 * n - 2)"),
        balanced_with_noise("(2 * n - 2)"),
    )

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: no stored gradients, and one job per worker at x_0."""
        state = np.zeros(_RECORDS + _RECORD_SIZE * n_workers, np.int64)
        state[_N] = n_workers
        return MethodInit(state, np.arange(n_workers), _rule, 2 * n_workers)
