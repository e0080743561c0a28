# mypy: allow-untyped-defs
"""A set of idle workers, from which a uniformly random one is drawn in constant time."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.random import below

# Layout: the random stream's key and position (as `below` expects), the number of idle workers, a
# permutation of the workers that begins with the idle ones, and each worker's position in it.
_COUNT, _ORDER = 2, 3


def new_pool(n_workers: int, key: int) -> np.ndarray:
    """Return a pool in which all workers are idle, and which draws from the stream `key`."""
    workers = np.arange(n_workers)
    return np.concatenate([np.array([key, 0, n_workers], np.int64), workers, workers])


@noinline
def set_idle(pool, worker, is_idle):
    """Add `worker` to the pool or remove it, by a swap at the end of the idle workers."""
    order = pool[_ORDER:]
    positions = order[order.size // 2 :]
    position = positions[worker]
    if (position < pool[_COUNT]) == is_idle:
        return
    border = pool[_COUNT] if is_idle else pool[_COUNT] - 1
    pool[_COUNT] += 1 if is_idle else -1
    order[position] = order[border]
    positions[order[border]] = position
    order[border] = worker
    positions[worker] = border


@inlined
def draw_idle(pool):
    """Return a random idle worker, or the number of workers if none is idle."""
    if pool[_COUNT] == 0:
        return (pool.size - _ORDER) // 2
    return pool[_ORDER + below(pool, pool[_COUNT])]


@noinline
def draw_unused(pool, presence, n_decided):
    """Like `draw_idle`, without the workers that delivered since the method's last assignment.

    These belong to the current round. `n_decided` counts the method's assignments.
    """
    n_idle = pool[_COUNT]
    worker = draw_idle(pool)
    while worker < presence.size and presence[worker]["delivered_at"] == n_decided:
        set_idle(pool, worker, False)
        worker = draw_idle(pool)
    pool[_COUNT] = n_idle  # the skipped workers directly follow the idle ones
    return worker
