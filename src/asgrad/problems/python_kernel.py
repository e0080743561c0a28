# mypy: allow-untyped-defs
"""A compiled gradient kernel that calls a problem in plain Python, once for each lane.

It gives the results of `Problem._compute_gradients` for a stochastic draw. Models and gradients
pass through `values`. `layout` holds the `id` of the callback, then the words of the job's seed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy import ndarray
from numpy.random import PCG64, Generator

from asgrad.kernels import inlined
from asgrad.kernels.python_calls import call_python
from asgrad.kernels.random import job_stream
from asgrad.kernels.seeding import _N_WORDS, _expand_seed, _LazySeedSequence
from asgrad.problems.base import Packed, Problem

_MAX_DIM = 1 << 13  # beyond it, two more copies of the model cost more than the interpreter


@inlined
def python_gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """The gradient kernel for the data from `pack_python`."""
    seed = job_stream(key, worker, draw) & (2**63 - 1)
    _expand_seed(seed, layout[1:])
    for lane in range(x.shape[1]):
        for i in range(values.size):
            values[i] = x[i, lane]
        call_python(layout[0], worker, draw, seed)
        for i in range(values.size):
            out[i, lane] = values[i]


def suits_python_gradient(problem: Problem) -> bool:
    """Return True if `python_gradient` computes what the problem's own kernel does, and faster."""
    return problem.dim <= _MAX_DIM and all(
        getattr(problem, name) == getattr(Problem, name).__get__(problem)
        for name in ("kernels", "_gradient_kernel", "_compute_gradients")
    )


def pack_python(problem: Problem, dtype: str) -> tuple[Packed, Callable]:
    """Return the data of `python_gradient` for one thread, and a callback that must outlive it."""
    values, layout = np.zeros(problem.dim, dtype), np.zeros(1 + 2 * _N_WORDS, np.int64)
    words = layout[1 : 1 + _N_WORDS].view(np.uint64)
    kind, shape = values.dtype, values.shape

    def callback(worker: int, draw: int, seed: int) -> None:
        # Both the generator and the model are new objects, because the user may keep them.
        sequence: Any = _LazySeedSequence(seed, words)
        try:
            g = problem.gradient(values.copy(), worker, draw, Generator(PCG64(sequence)))
        except (Exception, SystemExit) as error:
            g = problem._replace_failed_gradient(error, values, worker, draw)
        is_valid = type(g) is ndarray and g.dtype is kind and g.shape == shape
        values[...] = g if is_valid else problem._check_gradient("gradient", g)

    layout[0] = id(callback)
    return Packed(values, np.zeros(1, np.int32), layout), callback
