"""What a trace without a server says to compute: who mixes with whom in which step."""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from asgrad.errors import TraceError
from asgrad.gossip import Gossip
from asgrad.trace import JobStatus, Mixings, Trace
from asgrad.trace.tables import NEVER

_ROUNDING = 1e-9
"""By how much weights may miss what they should sum up to."""


class NodePlan(NamedTuple):
    """Who mixes with whom in which step, and what is to be evaluated."""

    evaluated: np.ndarray
    """int64: the steps whose models are evaluated, rising."""
    matrix: np.ndarray
    """int64 of shape (n_steps,): which matrix step s mixes with, −1 for none; in a run of pairs,
    the worker whose step it is."""
    other: np.ndarray
    """int64 of shape (n_steps,): whom that worker met; empty where there are rounds."""
    draw: np.ndarray
    """int64, likewise: its how-many-th gradient."""
    first: np.ndarray
    """int64: the entries of row i of matrix m begin at first[m (n_workers + 1) + i]."""
    column: np.ndarray
    """int64: rising in every row, the diagonal among them."""
    moment: np.ndarray
    """float64 of shape (n_steps,): when step s is taken."""
    n_used: np.ndarray
    """int64 of shape (n_steps,): how many gradients the steps before s have used."""
    absence: np.ndarray
    """int64 of shape (n_workers + 1,): the absences of worker i begin at absence[i].
    Empty where all workers are always there."""
    left: np.ndarray
    """int64: the first step in which a worker had no part, rising for each."""
    back: np.ndarray
    """int64: the first in which it had one again."""


def plan_gossip(trace: Trace, method: Gossip, evaluated: np.ndarray) -> tuple[NodePlan, np.ndarray]:
    """Return the plan of a replay without a server, and the entries of its matrices, float64."""
    from scipy.sparse import eye_array

    n_steps, n = trace.n_steps, trace.n_workers
    rows, jobs = trace.contributions, trace.jobs
    nothing = np.zeros(0, np.int64)
    n_used = np.searchsorted(rows.first_step, np.arange(n_steps))
    absences = dict(zip(("absence", "left", "back"), _absences(trace, method), strict=True))
    common = {"evaluated": evaluated, "n_used": n_used, **absences}
    if method.in_pairs:
        if not np.array_equal(rows.first_step, np.arange(n_steps)):
            raise TraceError(f"replay: every step of {method.label} must be one gradient.")
        node = jobs.worker[rows.job].astype(np.int64)
        other = node.copy()  # where it met nobody
        mixings = trace.mixings
        met = mixings.first_step
        other[met] = np.where(mixings.worker == node[met], mixings.other, mixings.worker)
        plan = NodePlan(
            matrix=node, other=other, draw=jobs.draw[rows.job], first=nothing, column=nothing,
            moment=trace.step_times, **common,
        )  # fmt: skip
        return plan, np.zeros(0)
    which, matrices = mixing_matrices(trace.mixings, n_steps, n)
    if not method.tells_late and (which < 0).any():  # the others need no matrix then
        which[which < 0] = len(matrices)
        matrices.append(eye_array(n, format="csr"))
    first, column, weights = concatenate_csr(matrices)
    plan = NodePlan(matrix=which, other=nothing, draw=nothing, first=first, column=column, moment=trace.step_times, **common)
    return plan, weights


def _absences(trace: Trace, method: Gossip) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return when the others went on without a worker, in the columns of a plan."""
    jobs, gone, n = trace.jobs, trace.absences, trace.n_workers
    if gone.worker.size == 0:
        nothing = np.zeros(0, np.int64)
        return nothing, nothing, nothing
    if method.in_pairs:
        worker = gone.worker
        left, back = gone.steps(trace.step_times)
    else:  # the steps for which it has no gradient, between those for which it has
        kept = jobs.fate != JobStatus.LOST
        everybody, step = np.arange(n), jobs.draw[kept] // method.turns(trace.header.bound)
        who = np.concatenate([everybody, jobs.worker[kept], everybody])
        step = np.concatenate([np.full(n, -1), step, np.full(n, NEVER)])
        order = np.lexsort((step, who))
        who, step = who[order], step[order]
        last = np.flatnonzero((who[1:] == who[:-1]) & (step[1:] > step[:-1] + 1))
        worker, left, back = who[last], step[last] + 1, step[last + 1]
    order = np.lexsort((back, left, worker))
    return np.searchsorted(worker[order], np.arange(n + 1)), left[order], back[order]


def concatenate_csr(matrices: list[Any]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return where the rows of sparse matrices begin, and their columns and weights, as in a plan.

    Columns rise in every row: it is the order in which models are added up.
    """
    first, column, weight = [np.zeros(0, np.int64)], [np.zeros(0, np.int64)], [np.zeros(0)]
    for matrix in matrices:
        matrix.sort_indices()
        first.append(matrix.indptr.astype(np.int64) + sum(part.size for part in column))
        column.append(matrix.indices.astype(np.int64))
        weight.append(matrix.data)
    return np.concatenate(first), np.concatenate(column), np.concatenate(weight)


def mixing_matrices(mixings: Mixings, n_steps: int, n: int) -> tuple[np.ndarray, list[Any]]:
    """Return which matrix every step mixes with, and the matrices; equal ones only once."""
    from scipy.sparse import coo_array

    from asgrad.graphs import Network

    if n == 1:
        return np.zeros(n_steps, np.int64), [coo_array(np.ones((1, 1))).tocsr()]
    which = np.full(n_steps, -1, np.int64)
    known: dict[bytes, int] = {}
    matrices: list[Any] = []
    starts = np.flatnonzero(np.diff(mixings.first_step, prepend=-1))
    for first, end in pairwise([*starts, mixings.first_step.size]):
        edges = np.stack([mixings.worker[first:end], mixings.other[first:end]], axis=1)
        said = edges.tobytes() + mixings.weight[first:end].tobytes()
        if said not in known:
            known[said] = len(matrices)
            weights = mixings.weight[first:end]
            matrix = Network(n, edges.astype(np.int64), weights).matrix
            sums = matrix.sum(axis=1)
            if not sums.max() <= 1.0 + _ROUNDING:
                raise TraceError(
                    f"replay: mixings: what a worker mixes must weigh 1, got {sums.max():.3g} for "
                    f"worker {sums.argmax()} in step {mixings.first_step[first]}."
                )
            matrices.append(matrix)
        which[mixings.first_step[first] : mixings.end_step[first]] = known[said]
    return which, matrices
