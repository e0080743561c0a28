"""A compiled rule that a user wrote, tried before a run: compiled code does not look whether an
index is in its array, and what it changes beyond belongs to something else."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.errors import AsgradError, describe_error_line
from asgrad.kernels import is_builtin
from asgrad.methods import decisions

_ARRIVALS = 300  # a millisecond or two of Python


def check_rule_bounds(owner: str, opening: Any, n_workers: int) -> None:
    """Refuse a user's compiled rule that goes beyond its state in the first arrivals.

    It is called as plain Python, which sees that, for jobs that end in some random order. What goes
    wrong only later is not found.
    """
    rule = getattr(opening.rule, "py_func", None)
    if rule is None or is_builtin(rule) or opening.keeps_ages:  # those are kept by whoever plays it
        return
    state, out, step = opening.state.copy(), opening.decision_table(n_workers), 0
    jobs = [(worker, 0) for worker in opening.workers[-_ARRIVALS:].tolist()]
    for chosen in np.random.default_rng(0).random(_ARRIVALS):
        if not jobs:
            return
        worker = jobs[int(chosen * len(jobs))][0]
        first = next(job for job in jobs if job[0] == worker)  # of those in its queue
        jobs.remove(first)
        out[0] = 0.0, float(step), 1.0
        try:
            with np.errstate(all="ignore"):
                rule(state, *first, step, out)
        except IndexError as error:
            raise AsgradError(
                f"{owner}: its rule must stay within its arrays, but {describe_error_line(error)}: {error}; "
                f"begin() returned a state of {state.size} numbers."
            ) from None
        except Exception:  # whatever it is, the compiler says so
            return
        for code, target, _ in out[1 : int(out[0, 0]) + 1].tolist():
            step += code == decisions.STEP
            if code in (decisions.CANCEL, decisions.RESTART):
                jobs = [job for job in jobs if job[0] != target]
            if code in (decisions.ASSIGN, decisions.RESTART):
                jobs.append((int(target), step))
