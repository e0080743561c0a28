"""Simulated shared-memory threads: the worker times that suit them, and the form of their trace."""

from __future__ import annotations

import numpy as np

from asgrad.errors import AsgradError, warn
from asgrad.methods import AnyMethod, Leashed
from asgrad.methods.recipes import Recipe
from asgrad.times import AnyTimes, Clock, Memory
from asgrad.times.server import reject_server_time
from asgrad.trace import JobStatus, Tables

_EXAMPLE = "worker times such as gamma:scale=1,k=16+memory:write=0.05"
_MIN_DISTINCT = 0.9  # share of the computations' ends; random times never coincide


def find_memory(method: AnyMethod, times: AnyTimes, clock: Clock) -> Memory:
    """Return the memory in `times` for which the threads of `method` contend."""
    reject_server_time(method.label, times)
    memory = next((part for part in times.components if isinstance(part, Memory)), None)
    if clock.changes.own.size or clock._draws_transfers or (clock.links.size and not memory):
        raise AsgradError(
            f"{method.label}: threads have no links or outages, got {times.label}; use {_EXAMPLE}."
        )
    if not memory:
        raise AsgradError(
            f"{method.label}: a shared-memory scheme needs a write time, without which it equals "
            f"pure; got {times.label}, use {_EXAMPLE}."
        )
    return memory


def count_writes(recipe: Recipe, n_workers: int, n_gradients: int) -> int:
    """Return the number of writes with which threads deliver at least `n_gradients`."""
    sizes = recipe.work.gradients(n_workers) if recipe.work else np.ones(1)
    if sizes.min() < sizes.max():
        raise AsgradError(
            f"{recipe.method.label}: a limit on gradients needs threads with equal jobs, got "
            f"{sizes.min()} to {sizes.max()} gradients per job; set jobs or steps instead."
        )
    return -(-n_gradients // int(sizes[0]))


def as_on_threads(method: AnyMethod, tables: Tables, write: float) -> Tables:
    """Return `tables` as real threads record them, if an attempt takes `write` seconds.

    A gradient arrives when its last attempt ends, and is never in the gradient table. A replay
    needs the retries: a gradient that is dropped after them leaves no encoder state.
    """
    jobs = tables.jobs
    rows = tables.contributions
    computed = jobs.arrival_time
    is_dropped = jobs.fate == JobStatus.DROPPED
    written = np.full_like(computed, np.nan)
    if is_dropped.any():  # a drop starts the thread's next job
        order = np.argsort(jobs.worker, kind="stable")
        written[order[:-1]] = jobs.assign_time[order[1:]]
        written[~is_dropped] = np.nan
        _warn_of_lockstep(computed[jobs.delivered])
    written[rows.job] = tables.step_times
    jobs = jobs._replace(finish_time=computed, arrival_time=written)
    if isinstance(method, Leashed):
        attempts = np.fmax(np.rint((written - computed) / write), 1)
        jobs = jobs._replace(retries=(attempts - 1 + is_dropped).astype(np.int32))
    rows = rows._replace(entry=np.full_like(rows.entry, -1))
    return tables._replace(jobs=jobs, contributions=rows)


def _warn_of_lockstep(ends: np.ndarray) -> None:
    """Warn if many computations have exactly the same `ends`, so that ties decide the drops."""
    if np.unique(ends).size < _MIN_DISTINCT * ends.size:
        warn(f"leashed: threads with fixed times collide in every round; use {_EXAMPLE}.")
