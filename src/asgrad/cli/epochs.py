"""Conversion of --epochs to a number of steps or to a time limit.

One epoch is as many sampled training examples, summed over all workers, as the training set has.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import typer

from asgrad.cli.command import get_typed_flags
from asgrad.errors import AsgradError, check_positive

if TYPE_CHECKING:
    from asgrad.problems import Problem
    from asgrad.times import AnyTimes


def check_epochs(context: typer.Context, epochs: float, replaces: str) -> None:
    """Raise if `epochs` is not positive, or if the option that it `replaces` was typed too."""
    command = str(context.info_name)
    check_positive(command, "epochs", epochs)
    if flag := get_typed_flags(context).get(replaces):
        raise AsgradError(f"{command}: --epochs and {flag} set the same limit; remove one.")


def count_gradients(problem: Problem, epochs: float) -> int:
    """Return the number of minibatch gradients in `epochs` passes over the training data."""
    import numpy as np

    source: Any = problem
    # Linear models and PyTorch problems store their shards under different names.
    shards: Any = getattr(source, "shards", getattr(source, "_training", None))
    if not hasattr(shards, "bounds"):
        raise AsgradError(
            f"--epochs needs a problem with a dataset, got {problem.name!r}; use --steps instead."
        )
    sizes = np.diff(shards.bounds)
    batch_sizes = np.minimum(sizes, source.batch) if source.batch else sizes
    count = epochs * float(sizes.sum()) / float(batch_sizes.mean())
    if not count <= 2**53:
        raise AsgradError(f"--epochs is too large, got {epochs:g}; use fewer.")
    return math.ceil(count * (1 - 1e-12))  # rounding error must not add a gradient


def epochs_to_steps(problem: Problem, epochs: float, recipe: str, times: str | None) -> int:
    """Return the number of steps in which a recipe receives the gradients of `epochs` epochs.

    The steps are counted in a simulation with the worker `times`, or with equally fast workers if
    these are not known. The count is an estimate if the gradients per step depend on timing.
    """
    from asgrad.engine.simulation import simulate
    from asgrad.methods.recipes import parse_recipe

    unscheduled = replace(parse_recipe("train", recipe), schedule=None)  # its length is still open
    n_gradients = count_gradients(problem, epochs)
    worker_times = _size_messages(times or "fixed", recipe, problem)

    def count_received(n_steps: int) -> int:
        trace = simulate(
            unscheduled, worker_times, n_workers=problem.n_workers, steps=n_steps, problem=problem
        )
        if trace.n_steps < n_steps:
            raise AsgradError(
                f"--epochs: {recipe} stops after {trace.n_steps} steps with these worker times; "
                "use --steps or --until-time instead."
            )
        return trace.n_gradients

    # Search by doubling and bisection. Simulations are cheap: they compute no gradients.
    too_few, enough = 0, 1
    while count_received(enough) < n_gradients:
        too_few, enough = enough, 2 * enough
    return bisect_left(range(enough), n_gradients, lo=too_few + 1, key=count_received)


def epochs_to_seconds(problem: Problem, epochs: float, times: str) -> float:
    """Return the simulated time in which workers that never wait complete `epochs` epochs."""
    from asgrad.engine.simulation import simulate

    trace = simulate(
        "pure",
        _size_messages(times, "pure", problem),
        n_workers=problem.n_workers,
        steps=count_gradients(problem, epochs),
    )
    return float(trace.header.end_time)


def _size_messages(times: str, recipe: str, problem: Problem) -> AnyTimes:
    """Parse the worker `times`, with transfer times for the messages of a recipe and problem."""
    import numpy as np

    from asgrad.engine.replay.preparation import resolve_dtype
    from asgrad.methods.parts.work.estimator import declares_upload_size
    from asgrad.methods.recipes import parse_recipe
    from asgrad.times import parse_times
    from asgrad.times.owner_matching import pair_with_owners

    itemsize = np.dtype(resolve_dtype(problem, None)).itemsize
    parsed = parse_recipe("--epochs", recipe)
    if declares_upload_size(parsed.work):  # it depends on the workers
        parsed = parsed.fitted(problem.dim, problem.shapes, problem.n_workers)
    paired = pair_with_owners("--epochs", parse_times("--epochs", times), problem.owner_names)
    return paired.sized(parsed.code_bytes, problem.dim, itemsize)
