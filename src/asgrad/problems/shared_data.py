"""Whether all workers of a problem are known to have the same data."""

from __future__ import annotations

from asgrad.problems.base import Problem
from asgrad.problems.from_functions import FunctionProblem
from asgrad.problems.quadratic import _Quadratic


def has_shared_data(problem: Problem) -> bool:
    """Return True if all workers are known to have the same data. The base class cannot know."""
    if isinstance(problem, FunctionProblem):
        return problem._job_names is not None and "worker" not in problem._job_names
    if isinstance(problem, _Quadratic):
        return problem.with_pooled_data() is problem
    return type(problem).is_split is not Problem.is_split and not problem.is_split
