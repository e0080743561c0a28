"""The feature scaling and the initial model of a problem, which its arguments do not state."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from asgrad._base.settings import Component, Setting, to_plain
from asgrad.problems.arguments import ARGUMENTS
from asgrad.problems.base import Problem
from asgrad.problems.compiled_networks.perceptron import Perceptron
from asgrad.problems.dataset_problem import DatasetProblem
from asgrad.problems.datasets.preprocessing import Preprocessing
from asgrad.problems.quadratic import Tridiagonal

_TABLE = (
    "numeric columns imputed with the median and standardized on the training rows, categories "
    "one-hot encoded, and an intercept"
)
_TOLERANCE = 1e-3  # of a mean or a variance, which may be summed in float32


def read_features(problem: Problem) -> list[Component]:
    """Return the scaling of the features; nothing if they are not real numbers in memory.

    Except for a table it is measured, because the user may have rescaled a named dataset.
    """
    if isinstance(getattr(problem, "preprocessing", None), Preprocessing):
        return [Component("features", _TABLE)]
    blocks = [block for block in _list_feature_blocks(problem) if all(block.shape)]
    if not blocks:
        return []
    ends = [end for block in blocks for end in _find_range(block)]
    if min(ends) < 0 and _is_standardized(blocks):
        return [Component("features", "standardized to mean 0 and variance 1 over all samples")]
    return [Component("features", f"values in [{min(ends):.3g}, {max(ends):.3g}]")]


def read_initial_model(problem: Problem) -> Component:
    """Return how the initial model was chosen, with its norm before any redrawing."""
    x0 = np.asarray(problem.x0)
    if x0.min() == x0.max():
        return Component("initial model", f"all entries {x0.min():g}" if x0.any() else "zeros")
    arguments = vars(problem).get(ARGUMENTS)
    if arguments is None:
        rule = "defined by the problem"
    elif arguments.get("x0") is not None:
        rule = "standard normal" if arguments["x0"] == "normal" else "the given x0"
    elif isinstance(problem, Perceptron):
        rule = "uniform in ±1/√n for a layer with n inputs"
    elif isinstance(problem, Tridiagonal):
        rule = "√dim times the first unit vector"
    else:
        rule = "the module's parameters" if problem._is_module else "defined by the problem"
    return Component("initial model", rule, {"norm": Setting(to_plain(np.linalg.norm(x0)))})


def _list_feature_blocks(problem: Any) -> list[Any]:
    """Return the features of the training, test and dropped samples."""
    if isinstance(problem, DatasetProblem) and hasattr(problem, "_dropped"):
        return [problem.features, problem.test_features, problem._dropped[0]]
    if not problem._is_module:
        return []
    parts = (problem._evaluation.training, problem._evaluation.test)
    sources = [getattr(part, "source", None) for part in parts if part is not None]
    sources += filter(None, [getattr(problem, "_dropped", None)])
    try:
        blocks = [source.inputs.numpy(force=True) for source in sources]  # type: ignore[union-attr]
    except AttributeError, TypeError, RuntimeError:
        return []  # read on demand, several inputs, or a dtype or subclass unknown to NumPy
    return [block for block in blocks if block.dtype.kind == "f"]


def _find_range(block: Any) -> list[float]:
    """Return values that include the extremes. SciPy's `min` would sort the entries in place."""
    values = block.data if sparse.issparse(block) else block
    zeros = [0.0] if values.size < np.prod(block.shape) else []
    return [float(values.min()), float(values.max()), *zeros] if values.size else zeros


def _is_standardized(blocks: list[Any]) -> bool:
    """Return True if each feature has mean 0 and variance 1 over all `blocks`."""
    if any(block.shape[1:] != blocks[0].shape[1:] for block in blocks):
        return False
    n_rows = sum(block.shape[0] for block in blocks)
    if not np.allclose(sum(block.sum(axis=0) for block in blocks) / n_rows, 0, atol=_TOLERANCE):
        return False
    squares = (block.multiply(block) if sparse.issparse(block) else block**2 for block in blocks)
    return np.allclose(sum(block.sum(axis=0) for block in squares) / n_rows, 1, atol=_TOLERANCE)
