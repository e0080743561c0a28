"""The largest eigenvalue of AᵀA, which gives the smoothness constant of a linear model."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
from scipy import sparse
from scipy.linalg import eigvalsh_tridiagonal

_MAX_DENSE_SIZE = 2000  # up to this size a dense eigensolver takes only seconds
_MIN_BLAS_WORK = 1e8  # multiplications in a sparse product that takes about half a second
_BLOCK_ROWS = 2000
_MAX_ITERATIONS = 2000
_TOLERANCE = 1e-13
_MIN_SCREENED_SIZE = 400  # from which the dense solver takes longer than Lanczos iteration
_LANCZOS_WORK = 2000  # per nonzero entry, in units in which the dense solver takes size³
_MARGIN = 1e-4  # far above the relative error of `_lanczos`


def largest_eigenvalue(rows: sparse.csr_matrix) -> float:
    """Return the largest eigenvalue of AᵀA for the sparse matrix A = `rows`.

    The result is exact up to rounding, unless both dimensions exceed 2000 and the top eigenvalues
    are clustered. In that case the relative error is about 1e-6.
    """
    if min(rows.shape) <= _MAX_DENSE_SIZE:
        return float(np.linalg.eigvalsh(_compute_gram(rows))[-1])
    return _lanczos(rows)


def screen_shards(rows: sparse.csr_matrix, bounds: np.ndarray) -> set[int]:
    """Return indices of shards A of `rows` whose AᵀA/m does not have the largest eigenvalue.

    Lanczos iteration rules out those on which it is far cheaper than the dense solver. It cannot
    replace that solver, because the stepsizes of stored runs depend on the bits of the result.
    """
    tops = {}
    for i, (start, stop) in enumerate(pairwise(bounds.tolist()) if bounds.size > 2 else ()):
        size, nnz = min(stop - start, rows.shape[1]), int(rows.indptr[stop] - rows.indptr[start])
        if _MIN_SCREENED_SIZE <= size <= _MAX_DENSE_SIZE and 0 < _LANCZOS_WORK * nnz < size**3:
            shard = rows[start:stop]
            columns = np.unique(shard.indices, return_inverse=True)[1]  # without the empty ones
            narrow = sparse.csr_matrix((shard.data, columns, shard.indptr))
            tops[i] = _lanczos(narrow) / (stop - start)
    cutoff = (1 - _MARGIN) * max(tops.values(), default=0.0)
    return {i for i, top in tops.items() if top < cutoff}


def _compute_gram(rows: sparse.csr_matrix) -> np.ndarray:
    """Return the smaller of AᵀA and AAᵀ. Large data with few zeros, such as images, uses BLAS."""
    (n_short, n_long), is_wide = sorted(rows.shape), rows.shape[0] < rows.shape[1]
    if rows.nnz**2 < _MIN_BLAS_WORK * n_long or 10 * rows.nnz < n_short * n_long:
        return np.asarray((rows @ rows.T if is_wide else rows.T @ rows).toarray())
    tall, gram = rows.T.tocsr() if is_wide else rows, np.zeros((n_short, n_short))
    for first in range(0, n_long, _BLOCK_ROWS):
        block = tall[first : first + _BLOCK_ROWS].toarray()
        gram += block.T @ block
    return gram


def _lanczos(rows: sparse.csr_matrix) -> float:
    """Return the largest eigenvalue of AᵀA by Lanczos iteration from a random vector.

    It stores two vectors and never restarts, so a small spectral gap reduces accuracy but does not
    prevent convergence. After k iterations the relative error is of order (ln(n k²)/k)²/10 for any
    spectrum (Kuczyński, Woźniakowski, SIAM J. Matrix Anal. Appl. 13, 1992). The vectors lose
    orthogonality, which only produces duplicate eigenvalues.
    """
    v = np.random.default_rng(0).normal(size=rows.shape[1])
    v /= np.linalg.norm(v)
    previous, beta = np.zeros_like(v), 0.0
    diagonal, subdiagonal = list[float](), list[float]()
    top, check_at, transposed = 0.0, 16, rows.T
    for k in range(1, _MAX_ITERATIONS + 1):
        w = transposed @ (rows @ v)
        w -= beta * previous
        diagonal.append(float(v @ w))
        w -= diagonal[-1] * v
        beta = float(np.linalg.norm(w))
        is_invariant = beta <= _TOLERANCE * max(diagonal)  # the Krylov space is invariant
        if is_invariant or k in (check_at, _MAX_ITERATIONS):
            last, check_at = top, k + k // 4
            (top,) = eigvalsh_tridiagonal(diagonal, subdiagonal, "i", (k - 1, k - 1)).tolist()
            if is_invariant or top - last <= _TOLERANCE * top:
                break
        subdiagonal.append(beta)
        previous, v = v, w / beta
    return max(top, 0.0)
