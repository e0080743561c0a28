# mypy: allow-untyped-defs
"""Deterministic eigendecomposition and linear solver for small symmetric matrices.

LAPACK's rounding depends on the processor and on array alignment. These routines sum in a fixed
order, so that a replay reproduces a training run bitwise.
"""

from __future__ import annotations

import math

from asgrad.kernels import noinline

_MAX_SWEEPS = 30
_TOLERANCE = 1e-30  # on the off-diagonal fraction of the squared Frobenius norm


@noinline
def diagonalize(a, v, n):
    """Compute A = V D Vᵀ for A = a[:n, :n] with the cyclic Jacobi method.

    D overwrites `a`, and the rows of `v` receive the eigenvectors.
    """
    for i in range(n):
        for j in range(n):
            v[i, j] = 1.0 if i == j else 0.0
    for _ in range(_MAX_SWEEPS):
        off_diagonal, total = 0.0, 0.0
        for i in range(n):
            for j in range(n):
                total += a[i, j] ** 2
                off_diagonal += a[i, j] ** 2 if i != j else 0.0
        if not off_diagonal > _TOLERANCE * total:
            return
        for p in range(n - 1):
            for q in range(p + 1, n):
                if a[p, q] != 0.0:
                    _rotate(a, v, n, p, q)


@noinline
def _rotate(a, v, n, p, q):
    """Apply the Jacobi rotation that zeroes a[p, q] to `a` and `v`."""
    theta = (a[q, q] - a[p, p]) / (2.0 * a[p, q])
    t = math.copysign(1.0, theta) / (abs(theta) + math.sqrt(theta * theta + 1.0))
    c = 1.0 / math.sqrt(t * t + 1.0)
    s = t * c
    for i in range(n):
        old_p, old_q = a[p, i], a[q, i]
        a[p, i], a[q, i] = c * old_p - s * old_q, s * old_p + c * old_q
    for i in range(n):
        old_p, old_q = a[i, p], a[i, q]
        a[i, p], a[i, q] = c * old_p - s * old_q, s * old_p + c * old_q
    for i in range(n):
        old_p, old_q = v[p, i], v[q, i]
        v[p, i], v[q, i] = c * old_p - s * old_q, s * old_p + c * old_q


@noinline
def solve(a, y, n):
    """Overwrite `y` with A⁻¹ y, for the positive definite A = a[:n, :n].

    The Cholesky factor overwrites the lower triangle of `a`.
    """
    for i in range(n):
        for j in range(i + 1):
            total = a[i, j]
            for k in range(j):
                total -= a[i, k] * a[j, k]
            a[i, j] = math.sqrt(total) if i == j else total / a[j, j]
    for i in range(n):
        for k in range(i):
            y[i] -= a[i, k] * y[k]
        y[i] /= a[i, i]
    for i in range(n - 1, -1, -1):
        for k in range(i + 1, n):
            y[i] -= a[k, i] * y[k]
        y[i] /= a[i, i]
