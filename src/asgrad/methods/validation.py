"""Bounds checking of user-defined compiled rules before a run.

Compiled code does not check array indices, so an out-of-bounds write would corrupt other memory.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad.errors import AsgradError, describe_error_line
from asgrad.kernels import is_builtin
from asgrad.methods import decisions

_ARRIVALS = 300  # takes one or two milliseconds in Python


def check_rule_bounds(
    caller: str, compiled_rule: Callable, state: np.ndarray, workers: np.ndarray, out: np.ndarray
) -> None:
    """Raise if a user-defined compiled rule indexes out of bounds in its first arrivals.

    The rule runs as plain Python, which checks indices, on jobs that arrive in random order. Errors
    that occur only later in a run are not detected.

    Parameters
    ----------
    caller : str
        Name of the method, for the error message.
    compiled_rule, state, workers
        The rule, initial state and first jobs from the method's `begin`. They are not modified.
    out : numpy.ndarray
        Scratch table for the rule's decisions.
    """
    rule = getattr(compiled_rule, "py_func", None)
    if rule is None or is_builtin(rule):
        return
    state, step = state.copy(), 0
    jobs = [(worker, 0) for worker in workers[-_ARRIVALS:].tolist()]
    for sample in np.random.default_rng(0).random(_ARRIVALS):
        if not jobs:
            return
        worker = jobs[int(sample * len(jobs))][0]
        first = next(job for job in jobs if job[0] == worker)  # the head of its queue
        jobs.remove(first)
        out[0] = 0.0, float(step), 1.0
        try:
            with np.errstate(all="ignore"):
                rule(state, *first, step, out)
        except IndexError as error:
            raise AsgradError(
                f"{caller}: the rule indexes an array out of bounds: "
                f"{describe_error_line(error)}: {error}; begin() returned a state of size "
                f"{state.size}."
            ) from None
        except Exception:  # leave other errors to the compiler
            return
        for code, target, _ in out[1 : int(out[0, 0]) + 1].tolist():
            step += code == decisions.STEP
            if code in (decisions.CANCEL, decisions.RESTART):
                jobs = [job for job in jobs if job[0] != target]
            if code in (decisions.ASSIGN, decisions.RESTART):
                jobs.append((int(target), step))
