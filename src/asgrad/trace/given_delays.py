"""The tables of a run whose delays are given instead of simulated."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Real
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from asgrad._base.limits import MAX_WORKERS, check_worker_count
from asgrad._base.system import check_memory
from asgrad.errors import TraceError, check_integer, pluralize, safe_ndim, short_repr
from asgrad.trace.header import Header
from asgrad.trace.tables import Contributions, Jobs, JobStatus, Tables

GIVEN_DELAYS = "given-delays"
"""The method in the header of such a trace."""

_CALLER = "from_delays"
_MAX_DELAY = 2**31 - 1
_BYTES_PER_STEP = 200  # including temporary arrays
_UNCHECKED_STEPS = 100_000  # reading the memory limits takes longer than building a short trace


def build_run(
    delays: ArrayLike, workers: ArrayLike | None, n_workers: int | None, seed: int
) -> tuple[Tables, Header]:
    """Validate the arguments of `Trace.from_delays`, and return the tables and the header."""
    seed = check_integer(_CALLER, "seed", seed, minimum=0)
    if n_workers is not None:
        n_workers = check_worker_count(_CALLER, n_workers)
    n_steps = _count_steps("delays", delays)
    if n_steps > _UNCHECKED_STEPS:
        check_memory(_CALLER, f"{n_steps} steps", _BYTES_PER_STEP * n_steps)
    if workers is None:
        workers = np.arange(n_steps) % (n_workers or 1)
    if (length := _count_steps("workers", workers)) != n_steps:
        raise TraceError(
            f"{_CALLER}: workers must be as long as delays, {pluralize(n_steps, 'step')}, got "
            f"{length}; step {min(length, n_steps)} has only one of the two."
        )
    indices = _as_integers("workers", workers, (n_workers or MAX_WORKERS) - 1)
    tables = _make_tables(_as_integers("delays", delays, _MAX_DELAY), indices)
    n_workers = n_workers or int(indices.max()) + 1
    return tables, Header(GIVEN_DELAYS, "none", n_workers, seed, float(n_steps), "steps")


def _count_steps(name: str, values: Any) -> int:
    """Return the length of `values`, or raise unless it is a sequence with at least one entry."""
    is_sequence = isinstance(values, Sequence) or safe_ndim(values) > 0
    if not is_sequence or isinstance(values, str | bytes) or not len(values):
        hint = "; for a number of workers, use n_workers=" if name == "workers" else ""
        raise TraceError(
            f"{_CALLER}: {name} must have one integer per step, as in [0, 1] * 500, got "
            f"{short_repr(values)}{hint}."
        )
    return len(values)


def _as_integers(name: str, values: Any, maximum: int) -> np.ndarray:
    """Return `values` as int64, or raise at the first one that is no integer in [0, maximum]."""
    try:
        array = np.asarray(values)
    except ValueError:  # ragged
        array = np.fromiter(values, object)
    if array.ndim == 1 and array.dtype.kind in "iuf":
        numbers = array.astype(np.float64)
    else:
        if isinstance(values, Sequence):  # NumPy turns the numbers beside a string into strings
            array = np.fromiter(values, object)
        numbers = np.array([_as_float(entry) for entry in array])
    is_valid = (numbers >= 0) & (numbers <= maximum) & (numbers == np.floor(numbers))
    if not is_valid.all():
        step = int(np.argmin(is_valid))
        (entry,) = array[step : step + 1].tolist()
        raise TraceError(
            f"{_CALLER}: {name} must be integers from 0 to {maximum}, got {short_repr(entry)} at "
            f"step {step}."
        )
    return numbers.astype(np.int64)


def _as_float(entry: Any) -> float:
    """Return a number of moderate size as a float, and NaN for anything else."""
    is_number = isinstance(entry, Real) and not isinstance(entry, bool | np.timedelta64)
    return float(entry) if is_number and abs(entry) <= _MAX_DELAY else np.nan


def _make_tables(delays: np.ndarray, workers: np.ndarray) -> Tables:
    """Return tables in which the job of step t waits in a queue, and runs in second t."""
    steps = np.arange(delays.size)
    read_steps = np.maximum(steps - delays, 0)

    # Draws follow the steps, so that other delays leave the batches and the noise unchanged.
    by_worker = np.argsort(workers, kind="stable")
    draws = np.empty_like(steps)
    draws[by_worker] = steps - np.searchsorted(workers[by_worker], workers[by_worker])

    step_of_job = np.argsort(read_steps, kind="stable")  # jobs are stored in order of assignment
    jobs = Jobs(
        worker=workers[step_of_job],
        read_step=read_steps[step_of_job],
        draw=draws[step_of_job],
        assign_time=read_steps[step_of_job],
        start_time=step_of_job,
        arrival_time=step_of_job + 1,
        fate=np.full(steps.size, JobStatus.APPLIED),
    )
    contributions = Contributions(
        job=np.argsort(step_of_job),
        entry=np.full(steps.size, -1),
        first_step=steps,
        end_step=steps + 1,
        weight=np.ones(steps.size),
    )
    return Tables(jobs, contributions, steps + 1.0)
