# mypy: allow-untyped-defs
"""Durations under a repeating log of each worker's rate, in bytes or gradients per second."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import uniform
from asgrad.times.base import SECONDS, Clock, worker_key

_SLACK = 1e-9  # share of a message; a remainder of rounding must not wait for a gap to end


@inlined
def _interpolate(x, xs, ys, slack):
    """Return the first y at which a piecewise linear function reaches x, within `slack`."""
    i = min(max(np.searchsorted(xs, x - slack), 1), xs.size - 1)
    if x >= xs[i] or xs[i] == xs[i - 1]:
        return ys[i]
    return ys[i - 1] + (ys[i] - ys[i - 1]) * (x - xs[i - 1]) / (xs[i] - xs[i - 1])


@compiled(SECONDS)
def rate_seconds(scales, shape, key, worker, draw, start):
    """Return the time to send `shape` bytes. A worker's data are times, then the bytes by then."""
    first, end = int(scales[worker]), int(scales[worker + 1])
    last = (end - first) // 2 - 1
    times, sums = scales[first : first + last + 1], scales[first + last + 1 : end]
    within = start % times[last]
    total = _interpolate(within, times, sums, 0.0) + shape
    periods = np.ceil((total - _SLACK * shape) / sums[last]) - 1
    if periods == math.inf:
        return math.inf
    ended = _interpolate(total - periods * sums[last], sums, times, _SLACK * shape)
    return max(0.0, periods * times[last] + ended - within)


@compiled(SECONDS)
def shifted_rate_seconds(scales, shape, key, worker, draw, start):
    """Return `rate_seconds` for a log that the worker has entered at a random point."""
    period = scales[int(scales[worker] + scales[worker + 1]) // 2 - 1]
    group = worker // int(scales[scales.size - 1])
    shift = period * uniform(worker_key(key, group), 0)
    return rate_seconds(scales, shape, key, worker, draw, start + shift)


def start_at_random(clock: Clock, group_size: int) -> Clock:
    """Return `clock` with its logs entered at one random point per `group_size` workers."""
    return clock._replace(scales=np.append(clock.scales, group_size), seconds=shifted_rate_seconds)


def make_speed_logs(ends: Sequence[np.ndarray], seconds: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Return logs of equal length from the ends of each worker's jobs and their times per gradient.

    A job's speed holds since the end of the worker's previous job. Its first and last speeds extend
    to the ends of the log.
    """
    workers = list(zip(ends, seconds, strict=True))
    first = min(own[0] - durations[0] for own, durations in workers)
    last = max(own.max() for own in ends)
    logs = []
    for own, durations in workers:
        until = np.maximum.accumulate(np.concatenate([[first], own[:-1], [last]])) - first
        logs.append(np.concatenate([until, [0], np.cumsum(np.diff(until) / durations)]))
    return logs
