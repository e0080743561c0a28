"""Which training runs take sparse steps, and what the others tell the user."""

from __future__ import annotations

from asgrad.engine.replay.sparse_support import find_recipe_obstacle
from asgrad.errors import AsgradError, warn
from asgrad.kernels import is_builtin
from asgrad.methods import Pure
from asgrad.methods.memory import Downpour, Hogwild, Scheme, SharedMemory
from asgrad.methods.recipes import Recipe
from asgrad.problems.base import Problem
from asgrad.problems.linear.sparse_gradients import sparse_gradient
from asgrad.problems.linear.sparsity import (
    count_batch_entries,
    has_lazy_l2,
    has_linear_gradient,
    is_very_sparse,
)
from asgrad.training.workers.base import Workers
from asgrad.training.workers.threads import Threads
from asgrad.training.workers.virtual import Virtual

_ROW_SCHEMES = Hogwild, Downpour


def steps_by_rows(problem: Problem, scheme: Scheme) -> bool:
    """Return True if `row_loop` takes the steps of a recipe without an encoder or optimizer."""
    if type(scheme) not in _ROW_SCHEMES or not has_linear_gradient(problem):
        return False
    return has_lazy_l2(problem) or (
        problem.batch == 1 and problem.kernels().sparse is sparse_gradient
    )


def check_lazy_l2(problem: Problem, recipe: Recipe, workers: Workers | SharedMemory) -> None:
    """Raise if the problem has the regularizer "lazy-l2", and the run cannot apply it."""
    if not has_lazy_l2(problem):
        return
    alternative = f"{_describe_threads(workers, record=False)}, or "
    if not has_linear_gradient(problem):
        obstacle, alternative = f"the gradient of {type(problem).__name__}", ""
    elif not _is_plain(recipe):
        obstacle, alternative = f"training with {recipe.label!r}", ""
    elif not isinstance(workers, SharedMemory):
        obstacle = f"{type(workers).__name__} workers"
    elif type(workers.scheme) not in _ROW_SCHEMES:
        obstacle = f"the scheme {workers.scheme.label}"
    elif workers.record:
        obstacle = "recorded threads"
    else:
        return
    raise AsgradError(
        f"train: regularizer 'lazy-l2' does not support {obstacle}; use {alternative}"
        "regularizer='l2' (--regularizer l2)."
    )


def warn_of_dense_steps(problem: Problem, recipe: Recipe, workers: Workers | SharedMemory) -> None:
    """Warn if a run takes dense steps on very sparse data, although its recipe allows others."""
    if not is_very_sparse(problem) or has_lazy_l2(problem) or not problem.batch:
        return
    is_regularized = problem.regularization > 0
    if is_regularized and problem.regularizer != "l2":
        return
    if not (faster := _describe_faster_run(problem, recipe, workers, is_regularized)):
        return
    if is_regularized:
        faster += " and regularizer='lazy-l2' (--regularizer lazy-l2), whose L2 term is never stale"
    warn(
        f"train: every step writes all {problem.features.shape[1]:,} columns, although a batch has "
        f"about {count_batch_entries(problem):.0f} nonzeros. Steps are faster with {faster}."
    )


def _describe_faster_run(
    problem: Problem, recipe: Recipe, workers: Workers | SharedMemory, is_regularized: bool
) -> str:
    """Return what would run `recipe` with sparse steps, or "" if nothing would or `workers` do."""
    if isinstance(workers, Virtual):
        # Looking for an obstacle starts the method, which a user's class would notice.
        can_replay = is_builtin(type(recipe.method)) and not find_recipe_obstacle(problem, recipe)
        return "a replay of ag.simulate's trace (asgrad compare)" if can_replay else ""
    if isinstance(workers, SharedMemory):
        gains = is_regularized or not workers.scheme.takes_sparse
    else:
        gains = isinstance(workers, Threads) and workers.sleep is None and workers.slowdown is None
    return _describe_threads(workers, not is_regularized) if gains and _is_plain(recipe) else ""


def _is_plain(recipe: Recipe) -> bool:
    """Return True for asynchronous SGD with at most a stepsize rule and a schedule."""
    return recipe == Recipe(Pure(), stepsize=recipe.stepsize, schedule=recipe.schedule)


def _describe_threads(workers: Workers | SharedMemory, record: bool) -> str:
    """Return the argument and the flags for the threads with sparse steps closest to `workers`."""
    is_downpour = isinstance(workers, SharedMemory) and type(workers.scheme) is Downpour
    scheme = "downpour" if is_downpour else "hogwild"
    argument, flag = ("", "") if record else (", record=False", " --no-record")
    return (
        f"workers=ag.SharedMemory(scheme={scheme!r}{argument}) "
        f"(--on memory --scheme {scheme}{flag})"
    )
