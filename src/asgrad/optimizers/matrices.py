"""Small symmetric matrices: their eigenvalues, and equations with them.

LAPACK's bits depend on the processor and on where an array begins; here the order of all sums is
fixed, as it must be where a replay is to give a live run's bits.
"""

from __future__ import annotations

import math

from asgrad.kernels import noinline

_MOST_SWEEPS = 30
_NEGLIGIBLE = 1e-30  # of the squares of a matrix, those beside its diagonal


@noinline
def diagonalize(a, v, n):
    """Write a = V D Vᵀ: D into a, of which rows and columns 0 to n − 1 count, V's columns into v's
    rows. By Jacobi's rotations, row after row.
    """
    for i in range(n):
        for j in range(n):
            v[i, j] = 1.0 if i == j else 0.0
    for _ in range(_MOST_SWEEPS):
        beside, all_of_it = 0.0, 0.0
        for i in range(n):
            for j in range(n):
                all_of_it += a[i, j] ** 2
                beside += a[i, j] ** 2 if i != j else 0.0
        if not beside > _NEGLIGIBLE * all_of_it:
            return
        for p in range(n - 1):
            for q in range(p + 1, n):
                if a[p, q] != 0.0:
                    _rotate(a, v, n, p, q)


@noinline
def _rotate(a, v, n, p, q):
    """Turn rows and columns p and q so that a[p, q] becomes 0."""
    theta = (a[q, q] - a[p, p]) / (2.0 * a[p, q])
    t = math.copysign(1.0, theta) / (abs(theta) + math.sqrt(theta * theta + 1.0))
    c = 1.0 / math.sqrt(t * t + 1.0)
    s = t * c
    for i in range(n):
        one, other = a[p, i], a[q, i]
        a[p, i], a[q, i] = c * one - s * other, s * one + c * other
    for i in range(n):
        one, other = a[i, p], a[i, q]
        a[i, p], a[i, q] = c * one - s * other, s * one + c * other
    for i in range(n):
        one, other = v[p, i], v[q, i]
        v[p, i], v[q, i] = c * one - s * other, s * one + c * other


@noinline
def solve(a, y, n):
    """Write A⁻¹ y into y, A positive definite; by Cholesky's L, which replaces a's lower half."""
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
