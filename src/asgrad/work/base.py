"""Of how many gradients a job is made, and how one leads to the next."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import ClassVar

import numpy as np

from asgrad.kernels import noinline, inlined, jitable
from asgrad.kernels.vectors import copy_columns, flattened, set_zero


class Work(ABC):
    """What a job is made of, where that is more than one gradient.

    A job of w gradients delivers their sum Σ_{q<w} g(y_q), where y_0 is the model that it read and
    y_{q+1} = y_q − η g(y_q); its gradients are draws d, …, d + w − 1 of its worker. With η = 0 all
    are taken at the model that it read.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""

    @abstractmethod
    def gradients(self, n_workers: int) -> np.ndarray:
        """Return how many gradients a job of each worker is made of, unless the method says.

        int16 of shape (n_workers,), each >= 1.
        """

    @property
    @abstractmethod
    def local_stepsize(self) -> float:
        """η."""

    @property
    def adam(self) -> tuple[float, ...]:
        """β₁, β₂, ε and λ, where AdamW's directions take the place of gradients; else nothing."""
        return ()


def local_step_parameters(work: Work | None) -> np.ndarray:
    """Return what `add_up_gradients` reads."""
    return np.array([work.local_stepsize, *work.adam] if work else [0.0], np.float64)


def n_local_blocks(work: Work | None, several: bool) -> int:
    """Return how many model-sized blocks a job needs; `several`: it may be several gradients."""
    return 4 if work and work.adam else 2 * several


@inlined
def _step_away(y, x, eta, g):
    """y = x − η g."""
    flat_y, flat_x, flat_g = flattened(y), flattened(x), flattened(g)
    for i in range(flat_y.size):
        flat_y[i] = flat_x[i] - eta * flat_g[i]


@inlined
def _step_on(total, y, eta, g):
    """total += g and y −= η g, in one pass."""
    flat_total, flat_y, flat_g = flattened(total), flattened(y), flattened(g)
    for i in range(flat_y.size):
        flat_total[i] += flat_g[i]
        flat_y[i] -= eta * flat_g[i]


@noinline
def _step_by_adam(total, local, rule, n_steps):
    """total += d and y −= η d, AdamW's direction; y, its gradient, m and v stand in `local`."""
    eta, first, second, epsilon, decay = rule[0], rule[1], rule[2], rule[3], rule[4]
    first_share, second_share = 1.0 - first ** float(n_steps), 1.0 - second ** float(n_steps)
    flat_total, y, g = flattened(total), flattened(local[0]), flattened(local[1])
    m, v = flattened(local[2]), flattened(local[3])
    for i in range(y.size):
        m[i] = first * m[i] + (1.0 - first) * g[i]
        v[i] = second * v[i] + (1.0 - second) * (g[i] * g[i])
        d = m[i] / first_share / (math.sqrt(v[i] / second_share) + epsilon) + decay * y[i]
        flat_total[i] += d
        y[i] -= eta * d


@jitable
def add_up_gradients(gradient, data, x, worker, draw, work, rule, key, out, room):
    """out = Σ_{q<work} g(y_q; draw + q), y_0 = x, y_{q+1} = y_q − η g(y_q): what a job delivers.

    `room` holds scratch and picks, as `gradient` takes them, after `local`, as many blocks of
    shape (dim, n_lanes) as `n_local_blocks` says: there stand y and its gradient. Workers and
    replays call the same code, so that their bits agree.
    """
    local, scratch, picks = room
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
            _step_by_adam(out, local, rule, q + 1)
        return
    gradient(
        data.values, data.indices, data.layout, x, worker, draw, key, out, scratch, picks
    )  # fmt: skip
    if work <= 1:
        return
    y, g, eta = local[0], local[1], rule[0]
    _step_away(y, x, eta, out)
    for q in range(1, work):
        gradient(
            data.values, data.indices, data.layout, y, worker, draw + q, key, g, scratch, picks
        )  # fmt: skip
        _step_on(out, y, eta, g)
