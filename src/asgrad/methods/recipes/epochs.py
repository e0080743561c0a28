"""What a recipe reads from the shards of a problem: their sizes, and the steps of local epochs."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from typing import Any, cast

import numpy as np

from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods.parts.work import Learner
from asgrad.methods.parts.work.estimator import declares_upload_size
from asgrad.methods.parts.work.local_options import drops_last, has_epochs
from asgrad.methods.parts.work.local_steps import MAX_WORK
from asgrad.methods.recipes.base import Parts, Recipe
from asgrad.problems.base import Problem
from asgrad.trace import Trace


def bind_shards(recipe: Recipe, problem: Problem) -> Recipe:
    """Return `recipe` with the local steps that its epochs, if any, take on `problem`.

    A method that needs the sizes of the shards gets them too, and a `Learner` its fragments.
    """
    recipe = bind_fragments(recipe, problem)
    if recipe.method.needs_sample_counts:
        recipe = bind_sample_counts(recipe, get_sample_counts(problem))
    if not has_epochs(recipe.work):
        return recipe
    return bind_batches(recipe, count_batches(problem, drops_last(recipe.work)))


def bind_fragments[P: Parts](recipe: P, problem: Problem) -> P:
    """Return `recipe` with the sizes of its messages, if they are fragments of the model."""
    if not isinstance(recipe.work, Learner) or recipe.work.fragments == 1:
        return recipe
    work = recipe.work._for_problem(problem)
    sizes, itemsize = work._download_sizes, np.dtype(problem.dtype).itemsize
    if recipe.encoder and not declares_upload_size(work):
        # An encoder may keep a fixed number of values, or compress only some of the tensors.
        fitted = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
        encoder, usual = cast(Any, fitted.encoder), fitted.code_bytes(problem.dim, itemsize)
        sizes = tuple(
            encoder.fitted(each.size, each.shapes).n_bytes(each.size, itemsize) / (usual or 1)
            for each in work._fragments
        )
    pairs = zip(work._fragments, sizes, strict=True)
    fragments = tuple(fragment._replace(upload=size) for fragment, size in pairs)
    return replace(recipe, work=work._with_fragments(fragments))


def bind_batches(recipe: Recipe, n_batches: np.ndarray) -> Recipe:
    """Return a `recipe` that has epochs with their steps, given the result of `count_batches`."""
    work = copy(recipe.work)
    object.__setattr__(work, "_epoch_steps", tuple(_count_steps(work, n_batches).tolist()))
    return replace(recipe, work=work)


def bind_sample_counts(recipe: Recipe, counts: Sequence[int]) -> Recipe:
    """Return `recipe` with a copy of its method, whose `Server.sample_counts` are `counts`."""
    method = copy(recipe.method)
    object.__setattr__(method, "_bound_sample_counts", tuple(map(int, counts)))
    return replace(recipe, method=method)


def check_epochs(parts: Parts, trace: Trace, problem: Problem) -> None:
    """Raise if `parts` has epochs, and the jobs of `trace` have other sizes on `problem`."""
    if not has_epochs(parts.work):
        return
    steps = _count_steps(parts.work, count_batches(problem, drops_last(parts.work)))
    if (trace.jobs.work != steps[trace.jobs.worker]).any():
        raise AsgradError(
            f"replay: the trace's jobs must have the steps of +{label(parts.work)} on this "
            "problem's shards; simulate with this problem and a method that sets no job sizes."
        )


def get_sample_counts(problem: Problem) -> Sequence[int]:
    """Return the size of each worker's shard; empty if `problem` does not state them."""
    counts: Any = getattr(problem, "sample_counts", ())
    if isinstance(counts, np.ndarray) and counts.shape == (problem.n_workers,):
        return cast(Sequence[int], counts)
    try:
        return [int(counts[worker]) for worker in range(problem.n_workers)] if len(counts) else ()
    except LookupError, TypeError, ValueError:  # a user's attribute with another meaning
        return ()


def count_batches(problem: Any, drop_last: bool = False) -> np.ndarray:
    """Return each worker's minibatches per epoch."""
    caller = type(problem).__name__
    samplers = (cls for cls in type(problem).__mro__ if "sample_counts" in vars(cls))
    if not (any(map(is_builtin, samplers)) and len(problem.sample_counts)):
        raise AsgradError(
            f"{caller}: epochs need samples that asgrad can shuffle, as in a built-in model or a "
            "TorchProblem with an indexed data set; give a number of local steps instead."
        )
    sizes = np.asarray(problem.sample_counts)
    batch = problem.batch or sizes
    return np.maximum(sizes // batch, 1) if drop_last else -(-sizes // batch)


def _count_steps(work: Any, n_batches: np.ndarray) -> np.ndarray:
    """Return each worker's local steps per job."""
    caller = type(work).__name__
    if (most := work.epochs * int(n_batches.max())) > MAX_WORK:
        raise AsgradError(
            f"{caller}: a job may have at most {MAX_WORK} local steps, got {most} for "
            f"epochs={work.epochs}; use a larger batch or fewer epochs."
        )
    return work.epochs * n_batches
