"""The properties of a problem on which sparse steps depend, in replays and on real threads.

Replays take sparse steps from 4,096 columns on, since narrower data does not repay the compilation.
They also need 16 columns for each nonzero entry of a batch, where dense steps are as fast. Data
is very sparse if it has at least 10,000 columns, and by default 100 for each entry.
"""

from __future__ import annotations

from typing import TypeGuard

from asgrad.errors import AsgradError
from asgrad.problems.base import Problem
from asgrad.problems.dataset_problem import DatasetProblem
from asgrad.problems.linear import kernels as linear
from asgrad.problems.linear.models import LinearModel

_WIDE, _SPARSE_RATIO = 4096, 16
_MIN_COLUMNS, _MIN_COLUMNS_PER_ENTRY = 10_000, 100


def has_lazy_l2(problem: Problem) -> bool:
    """Return True if steps must shrink the current model. With λ = 0, there is no regularizer."""
    if not isinstance(problem, LinearModel):
        return False
    return problem.regularizer == "lazy-l2" and problem.regularization > 0


def reject_lazy_l2(caller: str, problem: Problem, unsupported: str) -> None:
    """Raise AsgradError if `problem` has "lazy-l2", unless the phrase `unsupported` is empty."""
    if unsupported and has_lazy_l2(problem):
        raise AsgradError(
            f"{caller}: regularizer 'lazy-l2' does not support {unsupported}; use "
            "regularizer='l2' (--regularizer l2)."
        )


def has_linear_gradient(problem: Problem) -> TypeGuard[LinearModel]:
    """Return True for a linear model whose gradient kernel no subclass has replaced."""
    return isinstance(problem, LinearModel) and problem.kernels().gradient is linear.gradient


def count_batch_rows(problem: DatasetProblem) -> int:
    """Return the largest number of samples in one gradient."""
    largest = int(problem.shards.sizes.max())
    return min(problem.batch or largest, largest)


def count_batch_entries(problem: DatasetProblem) -> float:
    """Return the mean number of nonzero features in a batch."""
    return float(count_batch_rows(problem) * problem.features.nnz / problem.features.shape[0])


def is_wide(problem: Problem) -> TypeGuard[LinearModel]:
    """Return True for a linear model with enough columns for sparse steps."""
    return has_linear_gradient(problem) and problem.features.shape[1] >= _WIDE


def prefers_sparse_steps(problem: Problem) -> bool:
    """Return True if replays of plain SGD need sparse steps, or are faster with them."""
    if not is_wide(problem) or problem.regularization > 0:
        return has_lazy_l2(problem)
    return bool(problem.features.shape[1] >= _SPARSE_RATIO * count_batch_entries(problem))


def is_very_sparse(
    problem: Problem, per_entry: int = _MIN_COLUMNS_PER_ENTRY
) -> TypeGuard[LinearModel]:
    """Return True for a linear model on which dense steps are slow enough to tell the user."""
    if not has_linear_gradient(problem):
        return False
    needed = max(_MIN_COLUMNS, per_entry * count_batch_entries(problem))
    return bool(problem.features.shape[1] >= needed)
