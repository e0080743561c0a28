"""The replay plan of a decentralized trace: the mixing matrix or node pair of each step."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from asgrad.errors import TraceError
from asgrad.methods.gossip import Gossip
from asgrad.trace import JobStatus, Mixings, Trace
from asgrad.trace.tables import NEVER

if TYPE_CHECKING:
    from scipy.sparse import csr_array
_ROUNDING = 1e-9
"""Tolerance for the row sums of a mixing matrix."""


class NodePlan(NamedTuple):
    """The communication of each step of a decentralized run, and the steps to evaluate."""

    evaluated: np.ndarray
    """int64: the steps whose models are evaluated, ascending."""
    matrix: np.ndarray
    """int64 of shape (n_steps,): index of the step's mixing matrix, or −1 for none. For pairwise
    methods, the worker that takes the step.
    """
    partner: np.ndarray
    """int64 of shape (n_steps,): for pairwise methods, the other worker in each step's exchange;
    empty for round-based methods.
    """
    draw: np.ndarray
    """int64, like `partner`: index of each step's gradient among those of its worker."""
    first: np.ndarray
    """int64: CSR row pointers; row i of matrix m starts at first[m (n_workers + 1) + i]."""
    column: np.ndarray
    """int64: CSR column indices, ascending within each row and including the diagonal."""
    step_times: np.ndarray
    """float64 of shape (n_steps,): the time of each step."""
    n_used: np.ndarray
    """int64 of shape (n_steps,): number of gradients used before each step."""
    first_absence: np.ndarray
    """int64 of shape (n_workers + 1,): the index of each worker's first absence in the next two
    arrays. Empty if no worker is ever offline.
    """
    absence_begin: np.ndarray
    """int64: the first step missed in each absence, ascending per worker."""
    absence_end: np.ndarray
    """int64: the first step after each absence."""


def plan_gossip(trace: Trace, method: Gossip, evaluated: np.ndarray) -> tuple[NodePlan, np.ndarray]:
    """Return the plan of a decentralized replay and the float64 values of its matrices."""
    from scipy.sparse import eye_array

    n_steps, n = trace.n_steps, trace.n_workers
    rows, jobs = trace.contributions, trace.jobs
    empty = np.zeros(0, np.int64)
    n_used = np.searchsorted(rows.first_step, np.arange(n_steps))
    columns = "first_absence", "absence_begin", "absence_end"
    absences = dict(zip(columns, _absences(trace, method), strict=True))
    common = {"evaluated": evaluated, "n_used": n_used, **absences}
    if method.in_pairs:
        if not np.array_equal(rows.first_step, np.arange(n_steps)):
            raise TraceError(f"replay: every step of {method.label} must use exactly one gradient.")
        node = jobs.worker[rows.job].astype(np.int64)
        partner = node.copy()  # a node without a partner is paired with itself
        mixings = trace.mixings
        steps = mixings.first_step
        partner[steps] = np.where(mixings.worker == node[steps], mixings.other, mixings.worker)
        plan = NodePlan(
            matrix=node, partner=partner, draw=jobs.draw[rows.job], first=empty, column=empty,
            step_times=trace.step_times, **common,
        )  # fmt: skip
        return plan, np.zeros(0)
    matrix_index, matrices = mixing_matrices(trace.mixings, n_steps, n)
    # Methods that send late skip mixing instead.
    if not method.sends_last and (matrix_index < 0).any():
        matrix_index[matrix_index < 0] = len(matrices)
        matrices.append(eye_array(n, format="csr"))
    first, column, weights = concatenate_csr(matrices)
    plan = NodePlan(
        matrix=matrix_index, partner=empty, draw=empty, first=first, column=column,
        step_times=trace.step_times, **common,
    )  # fmt: skip
    return plan, weights


def _absences(trace: Trace, method: Gossip) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the ranges of steps that workers missed while offline, in the format of `NodePlan`.

    The results are the index of each worker's first range, and the begin and end of each range.
    """
    jobs, absences, n = trace.jobs, trace.absences, trace.n_workers
    if absences.worker.size == 0:
        empty = np.zeros(0, np.int64)
        return empty, empty, empty
    if method.in_pairs:
        worker = absences.worker
        begin, end = absences.steps(trace.step_times)
    else:  # a worker missed the steps for which it has no gradient
        not_lost = jobs.fate != JobStatus.LOST
        workers, step = np.arange(n), jobs.draw[not_lost] // method.turns(trace.header.constants)
        node = np.concatenate([workers, jobs.worker[not_lost], workers])
        step = np.concatenate([np.full(n, -1), step, np.full(n, NEVER)])
        order = np.lexsort((step, node))
        node, step = node[order], step[order]
        last = np.flatnonzero((node[1:] == node[:-1]) & (step[1:] > step[:-1] + 1))
        worker, begin, end = node[last], step[last] + 1, step[last + 1]
    order = np.lexsort((end, begin, worker))
    return np.searchsorted(worker[order], np.arange(n + 1)), begin[order], end[order]


def concatenate_csr(matrices: list[csr_array]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the concatenated row pointers, column indices and values of CSR matrices.

    Columns are sorted within each row, which fixes the order in which models are summed.
    """
    first, column, weight = [np.zeros(0, np.int64)], [np.zeros(0, np.int64)], [np.zeros(0)]
    for matrix in matrices:
        matrix.sort_indices()
        first.append(matrix.indptr.astype(np.int64) + sum(part.size for part in column))
        column.append(matrix.indices.astype(np.int64))
        weight.append(matrix.data)
    return np.concatenate(first), np.concatenate(column), np.concatenate(weight)


def mixing_matrices(mixings: Mixings, n_steps: int, n: int) -> tuple[np.ndarray, list[csr_array]]:
    """Return the index of each step's mixing matrix (−1 for none) and the distinct matrices."""
    from scipy.sparse import coo_array

    from asgrad.methods.graphs import Network

    if n == 1:
        return np.zeros(n_steps, np.int64), [coo_array(np.ones((1, 1))).tocsr()]
    matrix_index = np.full(n_steps, -1, np.int64)
    index_by_key: dict[bytes, int] = {}
    matrices: list[csr_array] = []
    starts = np.flatnonzero(np.diff(mixings.first_step, prepend=-1))
    for first, end in pairwise([*starts, mixings.first_step.size]):
        edges = np.stack([mixings.worker[first:end], mixings.other[first:end]], axis=1)
        key = edges.tobytes() + mixings.weight[first:end].tobytes()
        if key not in index_by_key:
            index_by_key[key] = len(matrices)
            weights = mixings.weight[first:end]
            matrix = Network(n, edges.astype(np.int64), weights).matrix
            sums = matrix.sum(axis=1)
            if not sums.max() <= 1.0 + _ROUNDING:
                raise TraceError(
                    f"replay: mixings: a worker's weights must sum to 1, got {sums.max():.3g} "
                    f"for worker {sums.argmax()} in step {mixings.first_step[first]}."
                )
            matrices.append(matrix)
        matrix_index[mixings.first_step[first] : mixings.end_step[first]] = index_by_key[key]
    return matrix_index, matrices
