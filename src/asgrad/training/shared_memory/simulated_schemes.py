"""Real threads and their simulation: training with a scheme's method, and when to simulate."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from asgrad._base.system import cpu_count
from asgrad.errors import AsgradError, pluralize, warn
from asgrad.kernels import is_builtin
from asgrad.methods import Pure
from asgrad.methods.memory import SharedMemory
from asgrad.methods.recipes import Recipe
from asgrad.trace import Trace

_MIN_ROUNDS = 10  # steps per thread; in a shorter run, the threads are still starting


def split_scheme(recipe: Recipe, workers: object) -> tuple[Recipe, SharedMemory]:
    """Return the recipe and the real threads that execute a recipe whose method is a scheme.

    `workers` are those that the user chose, or None.
    """
    label = recipe.method.label
    if not is_builtin(type(recipe.method)):
        raise AsgradError(
            f"train: real threads run only the built-in schemes, got the subclass {label}; use "
            "simulate or compare."
        )
    threads = SharedMemory(scheme=label)
    workers = threads if workers is None else workers
    if not isinstance(workers, SharedMemory):
        raise AsgradError(
            f"train: {label} runs on real threads that share a model, so omit workers (--on). For "
            "virtual time, use simulate or compare."
        )
    if workers.scheme != threads.scheme:
        raise AsgradError(
            f"train: the method {label} and the scheme {workers.scheme.label} differ; give the "
            "same for both, or the method pure."
        )
    return replace(recipe, method=Pure(), named=None), workers


def warn_of_turns(trace: Trace) -> None:
    """Warn if the delays show that the threads ran in turns, for lack of cores."""
    n_threads = trace.n_workers
    n_cores = cpu_count()
    if not trace.is_recorded or trace.n_steps < _MIN_ROUNDS * n_threads:
        return
    if n_threads <= n_cores or np.median(trace.delays) >= min(n_cores, (n_threads - 1) / 2):
        return
    warn(
        f"train: {n_threads} threads ran in turns on {pluralize(n_cores, 'core')}, so their delays "
        "are not those of parallel threads. Simulate those with asgrad compare --methods "
        f"hogwild,locked,leashed --workers {n_threads} "
        "--times gamma:scale=1,k=16+memory:write=0.05."
    )
