"""Shared-memory schemes in virtual time, as if every thread had its own processor."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from numpy.random import default_rng

from asgrad.methods.memory import Scheme
from asgrad.methods.memory.constants import ALTERNATING, BLOCKS, OWN_BLOCK, PERIOD, SAMPLED
from asgrad.problems import Perceptron
from asgrad.theory.gradients import Gradients

GAMMA_SHAPE = 16
JOB_TIMES = f"gamma:scale=1,k={GAMMA_SHAPE}"
"""Duration of a full gradient: 1 s on average, with a standard deviation of 25%."""
_AVERAGING = -1  # takes the place of a thread in the event queue


class TimedModel(NamedTuple):
    """A model, with the seconds and the number of steps of training that produced it."""

    time: float
    step: int
    model: np.ndarray


def gradient_cost(sizes: tuple[int, ...], start: int, end: int) -> float:
    """Return the cost of a perceptron's gradient for a block of parameters, relative to a full one.

    Cost is counted in multiplications. The forward pass uses every parameter once. The backward
    pass
    uses those above the block's lowest layer once, and computes one product per coordinate of the
    block.

    Parameters
    ----------
    sizes : tuple of int
        Number of units in each layer, including inputs and outputs.
    start, end : int
        The block of coordinates [start, end).
    """
    ends = np.cumsum([(n_in + 1) * n_out for n_in, n_out in pairwise(sizes)])
    dim, lowest_end = ends[-1], ends[np.searchsorted(ends, start, side="right")]
    return float((2 * dim - lowest_end + end - start) / (3 * dim - ends[0]))


def written_block(scheme: Scheme, problem: Perceptron, thread: int, draw: int) -> tuple[int, int]:
    """Return the coordinates [start, end) that a gradient updates.

    Parameters
    ----------
    scheme : Scheme
        The shared-memory scheme.
    problem : Perceptron
        The problem, with one worker per thread.
    thread, draw : int
        The thread, and the number of its earlier gradients.
    """
    mode = scheme.settings().get(BLOCKS)
    if mode == OWN_BLOCK or (mode == ALTERNATING and draw % 2):
        return scheme.block(thread, problem.dim, problem.n_workers, problem.shapes)
    return 0, problem.dim


def expected_steps(scheme: Scheme, problem: Perceptron, seconds: float) -> int:
    """Return the expected number of steps of `scheme` on `problem` in virtual `seconds`."""
    pair_costs = (
        sum(gradient_cost(problem.sizes, *written_block(scheme, problem, i, k)) for k in (0, 1))
        for i in range(problem.n_workers)
    )
    return math.ceil(sum(2 * seconds / cost for cost in pair_costs))


def simulate_threads(
    scheme: Scheme,
    problem: Perceptron,
    stepsize: float,
    times: np.ndarray,
    seed: int,
    latency: float = 0.0,
) -> Iterator[TimedModel]:
    """Run a scheme in virtual time and yield the mean of its model copies.

    A full gradient takes one second on average, and a partial one `gradient_cost` seconds. Reads
    and writes are instantaneous, so schemes that differ only in their locks coincide. Of the
    options of `LAP`, only `groups`, `every`, `partial` and `sampled` are modeled.

    Parameters
    ----------
    scheme : Scheme
        The shared-memory scheme.
    problem : Perceptron
        The problem, with one worker per thread.
    stepsize : float
        Stepsize γ.
    times : numpy.ndarray
        Ascending times at which to yield the model, in seconds.
    seed : int
        Seed of the batches, the job durations and the sampled groups.
    latency : float
        Seconds between the snapshots s_i of an averaging and its updates x_i += mean(s) − s_i.
    """
    n_threads, settings = problem.n_workers, scheme.settings()
    gradients, rng = Gradients(problem, seed), default_rng(seed)
    copies = np.tile(problem.x0.astype(problem.dtype), (scheme.n_copies, 1))
    groups = [scheme.vector_indices(thread, n_threads)[0] for thread in range(n_threads)]
    blocks = [[written_block(scheme, problem, i, k) for k in (0, 1)] for i in range(n_threads)]
    costs = [[gradient_cost(problem.sizes, *block) for block in pair] for pair in blocks]
    draws, since_averaging = [0] * n_threads, [0] * scheme.n_copies
    events: list[tuple[float, int]] = []
    updates: dict[int, np.ndarray] = {}  # in flight, by thread

    def start_job(thread: int, now: float) -> None:
        draw, mates = draws[thread], scheme.shard_group(thread, n_threads)
        shard = mates[(mates.index(thread) + draw // 2) % len(mates)]
        gradient = gradients.sampled(copies[groups[thread], :, None], shard, draw)[:, 0]
        updates[thread] = stepsize * gradient
        duration = costs[thread][draw % 2] * rng.gamma(GAMMA_SHAPE, 1 / GAMMA_SHAPE)
        heapq.heappush(events, (now + duration, thread))

    for thread in range(n_threads):
        start_job(thread, 0.0)
    for time in times:
        while events[0][0] <= time:
            now, thread = heapq.heappop(events)
            if thread == _AVERAGING:
                copies += updates.pop(_AVERAGING)
                continue
            group, block = groups[thread], slice(*blocks[thread][draws[thread] % 2])
            copies[group, block] -= updates[thread][block]
            draws[thread] += 1
            since_averaging[group] += 1
            if (
                since_averaging[group] >= settings.get(PERIOD, math.inf)
                and _AVERAGING not in updates
            ):
                chosen = rng.choice(len(copies), settings[SAMPLED], replace=False)
                updates[_AVERAGING] = np.zeros_like(copies)
                updates[_AVERAGING][chosen] = copies[chosen].mean(axis=0) - copies[chosen]
                since_averaging = [0] * len(copies)
                heapq.heappush(events, (now + latency, _AVERAGING))
            start_job(thread, now)
        yield TimedModel(float(time), sum(draws), copies.mean(axis=0))
