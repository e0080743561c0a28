"""A test of positive definiteness for sparse matrices that are indexed by the steps of a run."""

from __future__ import annotations

import numpy as np
from scipy import linalg, sparse

_MIN_BLOCK = 64


def find_nonpositive_direction(matrix: sparse.csr_array) -> np.ndarray | None:
    """Return None if the symmetric `matrix` is positive definite, else a direction of failure.

    This is a frontal Cholesky factorization, which eliminates blocks of steps from last to first.
    The front holds the earlier steps that are coupled to eliminated ones: the V model versions that
    jobs in flight have read. A step thus takes O(V²) time and O(V) memory, however long the delays.
    """
    end = matrix.shape[0]
    front = np.zeros(0, np.int64)
    update = np.zeros((0, 0))  # what the eliminated steps add to the front's submatrix
    eliminated = []
    triangle = sparse.tril(matrix, format="csr")
    rows = np.repeat(np.arange(end), np.diff(triangle.indptr))
    while True:
        begin = max(end - max(_MIN_BLOCK, front.size // 3), 0)
        entries = slice(triangle.indptr[begin], triangle.indptr[end])
        columns = triangle.indices[entries]
        steps = np.unique(np.concatenate([front, columns, np.arange(begin, end)]))
        dense = np.zeros((steps.size, steps.size))  # only its lower triangle is valid
        carried = steps.searchsorted(front)
        dense[np.ix_(carried, carried)] = update
        positions = steps.searchsorted(rows[entries]), steps.searchsorted(columns)
        dense[positions] += triangle.data[entries]
        front = steps[steps < begin]
        pivot = dense[front.size :, front.size :]
        try:
            factor = linalg.cholesky(pivot, lower=True)
        except linalg.LinAlgError:
            break
        if begin == 0:
            return None
        coupling = linalg.solve_triangular(factor, dense[front.size :, : front.size], lower=True)
        update = dense[: front.size, : front.size] - coupling.T @ coupling
        eliminated.append((slice(begin, end), front, factor, coupling))
        end = begin
    direction = np.zeros(matrix.shape[0])
    direction[begin:end] = np.linalg.eigh(pivot, "L")[1][:, 0]
    for block, front, factor, coupling in reversed(eliminated):
        coupled = coupling @ direction[front]
        direction[block] = -linalg.solve_triangular(factor, coupled, lower=True, trans="T")
    return direction
