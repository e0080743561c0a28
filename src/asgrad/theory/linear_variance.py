"""The gradient variance of linear models, in closed form.

The gradient of a sample is the outer product of its features a and the slope s of its loss. With m
samples, a batch of b distinct ones has the variance (E‖a‖²‖s‖² − ‖E a sᵀ‖²) (m − b) / (b (m − 1)).
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
from scipy import sparse

from asgrad.kernels import is_builtin
from asgrad.problems import Logistic, Perceptron, Problem, Softmax
from asgrad.problems.dataset_problem import DatasetProblem

_MAX_SLOPES = 1 << 20  # at a time, since there may be many classes
_CANCELLATION = 64 * np.finfo(np.float64).eps


def has_exact_variance(problem: Problem) -> bool:
    """Return True for a linear model with the built-in gradient on independent batches."""
    hidden = getattr(problem, "hidden", ()) or getattr(problem, "_convolutions", ())
    if not isinstance(problem, DatasetProblem) or problem.reshuffle or hidden:
        return False
    return all(map(is_builtin, (problem.kernels().gradient, problem.pack, problem.packed)))


def compute_variances(problem: Any, models: np.ndarray) -> np.ndarray:
    """Return each worker's largest σ² at the columns of `models`."""
    variances, batch = np.zeros(problem.shards.sizes.size), problem.batch
    for i, (first, end) in enumerate(pairwise(problem.shards.bounds)):
        if not 0 < batch < (size := int(end - first)):
            continue
        rows = problem.features[first:end].tocsr().astype(np.float64)
        if isinstance(problem, Perceptron):  # its biases follow its weights
            rows = sparse.hstack([rows, np.ones((size, 1))], "csr")
        with np.errstate(all="ignore"):
            each = [
                _compute_variance(problem, rows, problem.targets[first:end], x) for x in models.T
            ]
        variances[i] = np.max(each) * (size - batch) / (batch * (size - 1))
    return np.resize(variances, problem.n_workers)  # shared data is one shard


def _compute_variance(
    problem: DatasetProblem, rows: Any, targets: np.ndarray, x: np.ndarray
) -> float:
    """Return the variance of the gradient at `x` of one of the `rows`."""
    from scipy.special import expit, softmax  # slow to import

    weights = x.reshape(-1, problem.n_outputs)
    mean, square, n_rows = np.zeros(weights.shape), 0.0, 1 + _MAX_SLOPES // problem.n_outputs
    for first in range(0, targets.size, n_rows):
        block, y = rows[first : first + n_rows], targets[first : first + n_rows, None]
        outputs = block @ weights
        if isinstance(problem, Softmax | Perceptron):
            slopes = softmax(outputs, axis=1) - (y == np.arange(problem.n_outputs))
        else:
            slopes = -y * expit(-y * outputs) if isinstance(problem, Logistic) else outputs - y
        mean += block.T @ (slopes / targets.size)
        square += float(np.ravel(block.multiply(block).sum(axis=1)) @ (slopes**2).sum(axis=1))
    square /= targets.size
    variance = float(square - np.vdot(mean, mean))
    return 0.0 if variance < _CANCELLATION * square else variance
