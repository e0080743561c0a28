"""Goodput: the breakdown of the workers' time in a served run into training and overheads."""

from __future__ import annotations

import numpy as np

from asgrad.trace import JobStatus, Trace


def split_time(trace: Trace, overlapped_seconds: float = 0.0) -> dict[str, float]:
    """Return the seconds that workers were present, summed over workers, by activity.

    Parameters
    ----------
    trace : Trace
        The trace of a served run.
    overlapped_seconds : float
        Time in which workers kept training while they downloaded, uploaded or waited. It counts as
        training, and is subtracted from those three activities in proportion.

    Returns
    -------
    dict of str to float
        "training": computing updates that were used. Its share of the total is the goodput.
        "discarded": jobs that were lost, canceled or dropped, including the time until a dead
        worker was noticed. "unfinished": jobs that the end of the run cut off. "download" and
        "upload": transfers with their decoding and encoding. "waiting": for other workers and for
        the server.
    """
    jobs, absences, end = trace.jobs, trace.absences, trace.header.end_time
    absent = np.fmin(absences.end_time, end) - absences.begin_time
    present = trace.n_workers * end - float(absent.sum())
    ended = np.fmin(jobs.arrival_time, end)
    assigned = np.minimum(jobs.assign_time, ended)
    order = np.lexsort((ended, jobs.worker))  # a queued job begins when the one before it ends
    follows = jobs.worker[order[1:]] == jobs.worker[order[:-1]]
    later, earlier = order[1:][follows], order[:-1][follows]
    assigned[later] = np.maximum(assigned[later], ended[earlier])
    started = np.clip(jobs.start_time, assigned, ended)
    finished = np.clip(jobs.finish_time if jobs.finish_time.size else ended, started, ended)
    used, unfinished = jobs.fate == JobStatus.APPLIED, jobs.fate == JobStatus.IN_FLIGHT
    busy = {
        "training": (finished - started)[used].sum(),
        "discarded": (ended - assigned)[~used & ~unfinished].sum(),
        "unfinished": (ended - assigned)[unfinished].sum(),
    }
    idle = {"download": (started - assigned)[used].sum(), "upload": (ended - finished)[used].sum()}
    idle["waiting"] = max(present - sum(busy.values()) - sum(idle.values()), 0.0)
    hidden = min(overlapped_seconds, sum(idle.values()))
    busy["training"] += hidden
    visible = 1 - hidden / sum(idle.values()) if hidden else 1.0
    seconds = busy | {name: value * visible for name, value in idle.items()}
    return {name: float(value) for name, value in seconds.items()}
