"""How a run used its workers and its links, from its trace.

Bytes are those of the problem's model and the recipe's compression, summed over all workers. The
sizes that a user gives to `Links` change only the times.
"""

from __future__ import annotations

import math
from contextlib import suppress

import numpy as np

from asgrad.engine.replay.curves import count_message_bytes, get_job_bytes
from asgrad.engine.simulation.implied_conditions import find_differences
from asgrad.methods.parts.work import Learner
from asgrad.methods.recipes import Recipe
from asgrad.times import AnyTimes, Links
from asgrad.trace import Trace

USAGE = {
    "utilization": "utilization",
    "upload_bytes": "bytes uploaded",
    "download_bytes": "bytes downloaded",
    "applied_gradients": "applied gradients",
    "applied_seconds": "applied time (s)",
    "end_time": "run time (s)",
}
"""The fields of `Cell` that describe the usage, with their names in words."""


def measure_usage(
    trace: Trace, fitted: Recipe, times: AnyTimes, dim: int, dtype: str
) -> dict[str, float]:
    """Return the `USAGE` of a run of the `fitted` recipe on the sized `times`, without its end."""
    jobs, end = trace.jobs, trace.header.end_time
    applied = np.unique(trace.contributions.job)
    seconds = (np.fmin(jobs.finish_time, jobs.arrival_time) - jobs.start_time)[applied]
    sent = math.nan, math.nan
    with suppress(Exception):  # a run without links does not need a user's `n_bytes`
        sent = _count_bytes(trace, fitted, dim, dtype)
    has_ring = any(isinstance(part, Links) and part.all_reduce for part in times.components)
    share = 1 - 1 / trace.n_workers if has_ring else 1
    return {
        "utilization": 1 - float(trace.summary.idle_times.mean()) / end if end else math.nan,
        # In a ring, each byte is one worker's upload and its neighbor's download.
        "upload_bytes": share * sum(sent) if has_ring else sent[0],
        "download_bytes": share * sum(sent) if has_ring else sent[1],
        "applied_gradients": float(jobs.work[applied].sum()),
        "applied_seconds": float(seconds.sum()),
    }


def _count_bytes(trace: Trace, fitted: Recipe, dim: int, dtype: str) -> tuple[float, float]:
    """Return the bytes of the results that arrived, and of the models of the jobs that started."""
    jobs, itemsize = trace.jobs, np.dtype(dtype).itemsize
    if trace.n_sent:  # with a common model, workers exchange sums of payloads, which are dense
        vector = fitted.code_bytes(dim, itemsize) if trace.header.own_models else dim * itemsize
        return (float(vector * trace.n_sent),) * 2
    if (size := count_message_bytes(fitted, trace, dim, dtype)) is None:
        return math.nan, math.nan
    up, down = get_job_bytes(size, trace), _count_downloads(trace, fitted, dim, itemsize)
    has_started = ~np.isnan(jobs.start_time) & (jobs.assign_time < trace.header.end_time)
    return float(up[jobs.delivered].sum()), float(down[has_started | jobs.delivered].sum())


def _count_downloads(trace: Trace, fitted: Recipe, dim: int, itemsize: int) -> np.ndarray:
    """Return the bytes of each job's download, as the simulator charges them."""
    jobs, whole = trace.jobs, dim * itemsize
    usual = fitted.download_bytes(dim, itemsize) or whole
    if (differences := find_differences(fitted)) is None:
        return np.full(trace.n_jobs, usual, np.float64)
    order, previous = np.argsort(jobs.worker, kind="stable"), np.full(trace.n_jobs, -1)
    previous[order[1:]] = np.where(np.diff(jobs.worker[order]) == 0, order[:-1], -1)
    lacks_model = previous < 0
    if isinstance(fitted.work, Learner):
        lacks_model |= (jobs.fresh != 0) | ~jobs.delivered[previous]
    totals = np.append(0, np.cumsum(np.resize(differences.sizes, trace.n_steps)))
    missed = usual * (totals[jobs.read_step] - totals[jobs.read_step[previous]])
    first = usual * differences.first
    return np.where(lacks_model, first, np.minimum(missed, max(whole, first)))
