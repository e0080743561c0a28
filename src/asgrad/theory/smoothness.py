"""Estimation of the smoothness constant L from Hessian-vector products."""

from __future__ import annotations

import numpy as np
from scipy.sparse.linalg import LinearOperator, eigsh

from asgrad.theorems import Source
from asgrad.theory.gradients import Gradients

_TOLERANCE = 1e-3


def largest_curvature(gradients: Gradients, models: np.ndarray, where: str) -> tuple[float, Source]:
    """Return the largest |eigenvalue| of ∇²f_i over workers and models, by Lanczos iteration.

    This is a lower bound on L, because the curvature may be larger at other points.
    """
    problem = gradients.problem
    largest = 0.0
    for x in models.T:
        for worker in range(problem.n_workers):
            product = LinearOperator(
                (problem.dim, problem.dim),
                matvec=lambda v, x=x, worker=worker: gradients.hessian_vector_product(
                    x, v.ravel(), worker
                ),
                dtype=np.float64,
            )
            if problem.dim < 3:  # too small for the iteration
                eigenvalues = np.linalg.eigvalsh(product @ np.eye(problem.dim))
            else:
                eigenvalues = eigsh(
                    product, k=1, which="LM", tol=_TOLERANCE, v0=np.ones(problem.dim),
                    return_eigenvectors=False,
                )  # fmt: skip
            largest = max(largest, float(abs(eigenvalues).max()))
    text = f"the largest curvature of any f_i {where}, a lower bound"
    return largest, Source(text, error=_TOLERANCE * largest)
