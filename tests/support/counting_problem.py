"""A problem with all-ones gradients, which exposes lost updates and torn reads."""

from __future__ import annotations

import numpy as np
from numba import types

import asgrad as ag
from asgrad.kernels import compiled, inlined
from asgrad.methods.parts.stepsizes.base import FACTOR, Stepsize
from asgrad.problems.base import CompiledProblem, Kernels, Packed

_sched_yield = types.ExternalFunction("sched_yield", types.int32())


@inlined
def _ones(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Write ones, and count a torn read if the coordinates of `x` differ."""
    torn = 0
    for i in range(x.shape[0]):
        torn |= x[i, 0] != x[0, 0]
        out[i, 0] = 1.0
    layout[16 * worker] += torn


@inlined
def _sparse_ones(values, indices, layout, x, worker, draw, key, touched, out, scratch):
    """Like `_ones`, as a sparse gradient that touches every coordinate."""
    touched[0], touched[1], touched[2] = 0, x.size, 1
    _ones(values, indices, layout, x, worker, draw, key, out.reshape(x.shape), scratch, touched)


@inlined
def _zero_metrics(values, indices, layout, x, metrics, out, scratch, picks):
    for i in range(4):
        for lane in range(metrics.shape[1]):
            metrics[i, lane] = 0.0


@compiled(FACTOR)
def _yield_then_one(parameters, stepsize, delay):
    """Yield the processor, then return a factor of 1."""
    _sched_yield()
    return 1.0


class Hesitant(Stepsize):
    """Yields the processor before each write, so that threads collide on any machine."""

    name = "hesitant"
    kernel = _yield_then_one

    def parameters(self, run):
        return np.zeros(1)


class Counting(CompiledProblem):
    """With γ = 1 and x_0 = 0, each step subtracts exactly 1 from every coordinate."""

    name = "counting"

    def __init__(self, dim: int, n_workers: int = 2, is_sparse: bool = False):
        self.dim, self.n_workers, self.is_sparse = dim, n_workers, is_sparse
        self._data = Packed(
            np.zeros(1), np.arange(dim, dtype=np.int32), np.zeros(16 * n_workers, np.int64)
        )

    def packed(self, dtype):
        """Return the data, in which the kernels count torn reads."""
        return self._data

    def kernels(self):
        return Kernels(_ones, _zero_metrics, _sparse_ones if self.is_sparse else None)

    @property
    def n_torn(self) -> int:
        """Number of gradients computed at a torn model."""
        return int(self._data.layout.sum())


def counted(
    scheme: str, *, dim: int, steps: int, is_sparse: bool = False, recipe="pure"
) -> tuple[Counting, ag.TrainingResult]:
    """Train on two threads, and return the problem and the result."""
    problem = Counting(dim, is_sparse=is_sparse)
    workers = ag.SharedMemory(scheme=scheme)
    run = ag.train(
        problem,
        recipe,
        1.0,
        workers=workers,
        steps=steps,
        evaluate_every=None,
    )
    return problem, run
