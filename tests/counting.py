"""A problem that shows what threads do to each other: every gradient is a vector of ones."""

from __future__ import annotations

import numpy as np
from numba import types

import asgrad as ag
from asgrad.kernels import compiled, inlined
from asgrad.problems.base import CompiledProblem, Kernels, Packed
from asgrad.stepsizes.base import FACTOR, Stepsize

_sched_yield = types.ExternalFunction("sched_yield", types.int32())


@inlined
def _ones(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """1 everywhere; a model whose coordinates differ is no model of any step, and is counted."""
    torn = 0
    for i in range(x.shape[0]):
        torn |= x[i, 0] != x[0, 0]
        out[i, 0] = 1.0
    layout[16 * worker] += torn


@inlined
def _sparse_ones(values, indices, layout, x, worker, draw, key, touched, out, scratch):
    """The same, as a sparse gradient that touches every coordinate."""
    touched[0], touched[1], touched[2] = 0, x.size, 1
    _ones(values, indices, layout, x, worker, draw, key, out.reshape(x.shape), scratch, touched)


@inlined
def _nothing(values, indices, layout, x, metrics, out, scratch, picks):
    """No number is of interest."""
    for i in range(4):
        for lane in range(metrics.shape[1]):
            metrics[i, lane] = 0.0


@compiled(FACTOR)
def _one_in_the_end(parameters, stepsize, delay):
    """1, after others have had the processor."""
    _sched_yield()
    return 1.0


class Hesitant(Stepsize):
    """A thread lets others go first when it is about to write: so they meet on any machine."""

    name = "hesitant"
    kernel = _one_in_the_end

    def parameters(self, run):
        """Return nothing."""
        return np.zeros(1)


class Counting(CompiledProblem):
    """With γ = 1 each step takes 1 from every coordinate, from 0 on: exactly, in float64."""

    name = "counting"

    def __init__(self, dim: int, n_workers: int = 2, is_sparse: bool = False):
        """Begin with no torn view."""
        self.dim, self.n_workers, self.is_sparse = dim, n_workers, is_sparse
        self._data = Packed(
            np.zeros(1), np.arange(dim, dtype=np.int32), np.zeros(16 * n_workers, np.int64)
        )

    def packed(self, dtype):
        """Return what the threads write to, which nobody else does with a problem's data."""
        return self._data

    def kernels(self):
        """Return both."""
        return Kernels(_ones, _nothing, _sparse_ones if self.is_sparse else None)

    @property
    def n_torn(self) -> int:
        """How many gradients were taken at a model that was never there."""
        return int(self._data.layout.sum())


def counted(
    scheme: str, *, dim: int, steps: int, is_sparse: bool = False, recipe="pure"
) -> tuple[Counting, ag.TrainingResult]:
    """Return the problem and the run of two threads."""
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
