"""Compile the replay kernels in background processes during the first run on a machine.

Numba compiles one function at a time, and compiling the simulator takes nearly as long as compiling
the replay, so the two are overlapped.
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
from asgrad.problems.kernel_signatures import gradient_type
from asgrad.problems.linear import evaluate, gradient
from asgrad.trace import Trace
from asgrad.trace.header import Header
from asgrad.trace.tables import Contributions, Jobs, JobStatus

_PROBLEM = LeastSquares([[1.0]], [0.0], n_workers=1)


@contextmanager
def compile_in_background(problem: Problem, *, is_busy: bool = True) -> Iterator[bool]:
    """Compile the replay kernels of a linear model in a subprocess, and wait for it on exit.

    Yields True if the subprocess was started. It is not started for other problems, if the kernels
    are already cached, or on a single core.

    `is_busy` says that the caller compiles the simulator meanwhile, which takes a core for the
    whole time. The work is split between two subprocesses only if each of them gets a core.
    """
    if problem.kernels().gradient is not gradient or is_cached(gradient) or cpu_count() == 1:
        yield False
        return
    try:
        process = _spawn("linear" if cpu_count() - is_busy < 2 else "split", problem.dtype)
    except OSError:  # the kernels are then compiled in this process
        yield False
        return
    with process:
        yield True


def _spawn(target: str, dtype: str) -> subprocess.Popen:
    """Start a subprocess that calls `compile_<target>(dtype)`."""
    # Garbage collection and interpreter cleanup are skipped, because the parent is waiting.
    task = (
        f"import gc, os; gc.disable(); from {__name__} import compile_{target}; "
        f"compile_{target}({dtype!r}); os._exit(0)"
    )
    command, devnull = [sys.executable, "-c", task], subprocess.DEVNULL
    return subprocess.Popen(command, stdin=devnull, stdout=devnull, stderr=devnull)


def compile_split(dtype: str) -> None:
    """Do the work of `compile_linear`, but leave the problem's kernels to another process."""
    with suppress(OSError), _spawn("kernels", dtype):
        compile_replay_loop(dtype)
    compile_linear(dtype)


def compile_linear(dtype: str) -> None:
    """Compile the replay loop and the kernels of linear models, by replaying one step."""
    zero, one = np.zeros(1, np.int64), np.ones(1)
    jobs = Jobs(zero.astype(np.int32), zero, zero, 0 * one, 0 * one, one, JobStatus.APPLIED * one)
    rows = Contributions(zero, zero.astype(np.int32) - 1, zero, zero + 1, one)
    header = Header("pure", "fixed", n_workers=1, seed=0, end_time=1.0, stopped_by="steps")
    trace = Trace(jobs._replace(fate=jobs.fate.astype(np.int8)), rows, one, header)
    replay(trace, _PROBLEM, 1.0, dtype=dtype)
    _ = trace.summary


def compile_kernels(dtype: str) -> None:
    """Compile the gradient and evaluation kernels of linear models."""
    entry_point(gradient, gradient_type(numba.from_dtype(np.dtype(dtype))))
    x, buffers = np.zeros((1, 1), dtype), _PROBLEM.buffers(1, dtype)
    evaluate(*_PROBLEM.pack(dtype), x, np.zeros((4, 1)), np.zeros_like(x), *buffers)
