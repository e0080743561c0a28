"""From the logs of threads to a trace."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from asgrad.trace import JobStatus
from asgrad.trace.tables import Contributions, Jobs, Tables
from asgrad.training.shared_memory.buffers import DROPPED, IN_FLIGHT, JOB_DTYPE, NONFINITE

_FATES = {DROPPED: JobStatus.DROPPED, NONFINITE: JobStatus.LOST, IN_FLIGHT: JobStatus.IN_FLIGHT}


def split_by_thread(log: np.ndarray) -> list[np.ndarray]:
    """Return the jobs of a log apart by threads, each thread's in their order."""
    log = log[np.argsort(log["worker"], kind="stable")]
    edges = np.flatnonzero(np.diff(log["worker"], prepend=-1, append=-1))
    return [log[begin:end] for begin, end in pairwise(edges)]


def logs_to_tables(logs: list[np.ndarray], stepsize: float) -> Tables:
    """Return the tables of a run from its logs, each of one thread, and those of one in order.

    A thread looks at the clock when it has written, and may be held up before: a step is at the
    latest moment that any step before it has. A thread's job begins when the one before has ended.
    Where it did not look after each job those between two looks took the same time.
    """
    logs = sorted(logs, key=lambda log: int(log["worker"][0]))
    rows = np.concatenate([np.empty(0, JOB_DTYPE), *logs])
    # What came too late for the last step of a part of the run was given to its thread again.
    worker, late = rows["worker"].astype(np.int32), rows["step"] == IN_FLIGHT
    late &= np.append(worker[1:] == worker[:-1], False)[: late.size]
    if late.any():
        rows, worker = rows[~late], worker[~late]
    edges = np.flatnonzero(np.diff(worker, prepend=-1, append=-1))
    step, ends = rows["step"].copy(), rows["end"] / 1e9
    for begin, end in pairwise(edges):
        looked = begin + np.flatnonzero(np.diff(ends[begin:end], prepend=-1))
        ends[begin:end] = np.interp(np.arange(begin, end), looked, ends[looked])
    used = step >= 0
    step_times = np.empty(int(used.sum()))
    step_times[step[used]] = ends[used]
    step_times = np.maximum.accumulate(step_times)
    ends[used] = step_times[step[used]]
    starts, draw = np.zeros(len(rows)), np.empty(len(rows), np.int64)
    for begin, end in pairwise(edges):
        mine = ends[begin:end]
        np.maximum.accumulate(mine, out=mine)
        starts[begin + 1 : end], draw[begin:end] = mine[:-1], np.arange(end - begin)
    fate = np.full(len(rows), JobStatus.APPLIED, np.int8)
    for code, became in _FATES.items():
        fate[step == code] = became
    # A view may have been measured before it was clear that there is no step.
    distance, length = (np.where(used, np.sqrt(rows[name]), np.nan) for name in ("view", "length"))
    with np.errstate(over="ignore"):  # of tiny stepsizes
        distance /= stepsize
    order = np.argsort(starts, kind="stable")  # of one moment by worker, as the rows stand
    jobs = Jobs(
        worker=worker[order],
        read_step=rows["read_step"][order],
        draw=draw[order],
        assign_time=starts[order],
        start_time=starts[order],
        arrival_time=np.where(fate == JobStatus.IN_FLIGHT, np.nan, ends)[order],
        fate=fate[order],
        retries=rows["retries"][order].astype(np.int32),
        view_distance=distance[order],
        gradient_length=length[order],
    )
    return Tables(jobs, _one_each(step[order], step_times.size), step_times)


def _one_each(step: np.ndarray, n_steps: int) -> Contributions:
    """Return the contributions: each step uses one job, which made it."""
    job = np.empty(n_steps, np.int64)
    job[step[step >= 0]] = np.flatnonzero(step >= 0)
    steps = np.arange(n_steps)
    return Contributions(
        job=job,
        entry=np.full(n_steps, -1, np.int32),
        first_step=steps,
        end_step=steps + 1,
        weight=np.ones(n_steps),
    )
