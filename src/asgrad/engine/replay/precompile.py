"""The first run on a machine: other processes compile the numerics while this one simulates.

Numba compiles one function after the other, and the simulator takes nearly as long as the numerics.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import numba
import numpy as np

from asgrad._utils.system import cpu_count
from asgrad.engine.replay.loop import compile_replay_loop
from asgrad.engine.replay.replay import replay
from asgrad.kernels import entry_point
from asgrad.kernels.cache import is_cached
from asgrad.problems import LeastSquares, Problem
from asgrad.problems.base import gradient_type
from asgrad.problems.linear import evaluate, gradient
from asgrad.trace import Trace
from asgrad.trace.header import Header
from asgrad.trace.tables import Contributions, Jobs, JobStatus

_PROBLEM = LeastSquares([[1.0]], [0.0], n_workers=1)


@contextmanager
def compile_in_background(problem: Problem) -> Iterator[bool]:
    """Have what replays of a linear model need compiled elsewhere, until the block is left.

    Yields whether that is so: not where it is there already, nor where there is one core.
    """
    if problem.kernels().gradient is not gradient or is_cached(gradient) or cpu_count() == 1:
        yield False
        return
    try:
        process = _begun("linear", problem.dtype)
    except OSError:  # what it would have compiled is compiled here
        yield False
        return
    with process:
        yield True


def _begun(what: str, dtype: str) -> subprocess.Popen:
    """Begin a process that calls one of the functions below."""
    # It neither looks for garbage nor clears up in the end: somebody waits for it.
    task = (
        f"import gc, os; gc.disable(); from {__name__} import compile_{what}; "
        f"compile_{what}({dtype!r}); os._exit(0)"
    )
    command, nothing = [sys.executable, "-c", task], subprocess.DEVNULL
    return subprocess.Popen(command, stdin=nothing, stdout=nothing, stderr=nothing)


def compile_linear(dtype: str) -> None:
    """Replay and sum up one step of one worker, whose trace is written here by hand.

    A third process compiles what the problem's kernels are while this one compiles their loop.
    """
    with suppress(OSError), _begun("kernels", dtype):
        compile_replay_loop(dtype)
    none, one = np.zeros(1, np.int64), np.ones(1)
    jobs = Jobs(none.astype(np.int32), none, none, 0 * one, 0 * one, one, JobStatus.APPLIED * one)
    rows = Contributions(none, none.astype(np.int32) - 1, none, none + 1, one)
    header = Header("pure", "fixed", n_workers=1, seed=0, end_time=1.0, stopped_by="steps")
    trace = Trace(jobs._replace(fate=jobs.fate.astype(np.int8)), rows, one, header)
    replay(trace, _PROBLEM, 1.0, dtype=dtype)
    _ = trace.summary


def compile_kernels(dtype: str) -> None:
    """Have gradients compiled, and evaluate one model."""
    entry_point(gradient, gradient_type(numba.from_dtype(np.dtype(dtype))))
    x, buffers = np.zeros((1, 1), dtype), _PROBLEM.buffers(1, dtype)
    evaluate(*_PROBLEM.pack(dtype), x, np.zeros((4, 1)), np.zeros_like(x), *buffers)
