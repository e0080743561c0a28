# mypy: allow-untyped-defs
"""Base class and kernels for jobs that consist of several gradients."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import ClassVar

import numpy as np

from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.vectors import copy_columns, flattened, set_zero


class Work(ABC):
    """Base class of recipe parts that put several gradients into one job.

    A job with w gradients delivers Σ_{q<w} g(y_q), where y_0 is the model that it read and y_{q+1}
    = y_q − η g(y_q). It uses draws d, …, d + w − 1 of its worker. With η = 0, all gradients are
    computed at y_0. An encoder receives the sum.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""

    @abstractmethod
    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's gradients per job, which the method may override.

        The result is int16 of shape (n_workers,), with all values >= 1.
        """

    @property
    @abstractmethod
    def local_stepsize(self) -> float:
        """Stepsize η of the local steps."""

    @property
    def adam(self) -> tuple[float, ...]:
        """(β₁, β₂, ε, λ) if the local steps use AdamW; an empty tuple for SGD."""
        return ()


def local_step_parameters(work: Work | None) -> np.ndarray:
    """Return the `rule` array of `add_up_gradients`: η, followed by any AdamW parameters."""
    return np.array([work.local_stepsize, *work.adam] if work else [0.0], np.float64)


def n_local_blocks(work: Work | None, several: bool) -> int:
    """Return the number of model-sized scratch blocks that a job needs.

    `work` is the recipe's part, if any. `several` is True if a job may have several gradients.
    """
    return 4 if work and work.adam else 2 * several


@inlined
def _first_local_step(y, x, eta, g):
    """Set y = x − η g."""
    flat_y, flat_x, flat_g = flattened(y), flattened(x), flattened(g)
    for i in range(flat_y.size):
        flat_y[i] = flat_x[i] - eta * flat_g[i]


@inlined
def _next_local_step(total, y, eta, g):
    """Set total += g and y −= η g in one pass."""
    flat_total, flat_y, flat_g = flattened(total), flattened(y), flattened(g)
    for i in range(flat_y.size):
        flat_total[i] += flat_g[i]
        flat_y[i] -= eta * flat_g[i]


@noinline
def _local_adam_step(total, local, rule, n_steps):
    """Set total += d and y −= η d for AdamW's direction d; `local` holds y, g, m and v."""
    eta, beta1, beta2, epsilon, decay = rule[0], rule[1], rule[2], rule[3], rule[4]
    correction1, correction2 = 1.0 - beta1 ** float(n_steps), 1.0 - beta2 ** float(n_steps)
    flat_total, y, g = flattened(total), flattened(local[0]), flattened(local[1])
    m, v = flattened(local[2]), flattened(local[3])
    for i in range(y.size):
        m[i] = beta1 * m[i] + (1.0 - beta1) * g[i]
        v[i] = beta2 * v[i] + (1.0 - beta2) * (g[i] * g[i])
        d = m[i] / correction1 / (math.sqrt(v[i] / correction2) + epsilon) + decay * y[i]
        flat_total[i] += d
        y[i] -= eta * d


@jitable
def add_up_gradients(gradient, data, x, worker, draw, work, rule, key, out, buffers):
    """Compute a job's result: out = Σ_{q<work} g(y_q; draw + q), y_{q+1} = y_q − η g(y_q).

    Workers and replays both call this function, so their results are bitwise identical.

    Parameters
    ----------
    gradient, data
        The problem's gradient kernel and its data.
    x : ndarray of shape (dim, n_lanes)
        The model y_0 that the job read.
    worker, draw, key : int
        Worker index, index of the job's first draw, and key of the random stream.
    work : int
        Number of gradients in the job.
    rule : ndarray of float64
        Result of `local_step_parameters`.
    out : ndarray of shape (dim, n_lanes)
        Receives the sum.
    buffers : tuple
        (local, scratch, picks). `local` has `n_local_blocks` blocks of shape (dim, n_lanes) for y,
        its gradient and any AdamW moments. The other two are passed to `gradient`.
    """
    local, scratch, picks = buffers
    if rule.size > 1:
        copy_columns(local[0], 0, x)
        set_zero(local[2])
        set_zero(local[3])
        set_zero(out)
        for q in range(work):
            gradient(
                data.values, data.indices, data.layout, local[0], worker, draw + q, key, local[1],
                scratch, picks,
            )  # fmt: skip
            _local_adam_step(out, local, rule, q + 1)
        return
    gradient(
        data.values, data.indices, data.layout, x, worker, draw, key, out, scratch, picks
    )  # fmt: skip
    if work <= 1:
        return
    y, g, eta = local[0], local[1], rule[0]
    _first_local_step(y, x, eta, out)
    for q in range(1, work):
        gradient(
            data.values, data.indices, data.layout, y, worker, draw + q, key, g, scratch, picks
        )  # fmt: skip
        _next_local_step(out, y, eta, g)
