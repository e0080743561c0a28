"""Define worker-time models, in plain Python and compiled."""

import math
from dataclasses import dataclass
from typing import ClassVar

from golden import expect

import asgrad as ag
from asgrad.kernels import compiled
from asgrad.streams import uniform
from asgrad.times.base import SECONDS, ScaledTimes, worker_key


@compiled(SECONDS)
def seconds(scales, shape, key, worker, draw, start):
    """Triangular: s_i √u."""
    return scales[worker] * math.sqrt(uniform(worker_key(key, worker), draw))


@dataclass(frozen=True, repr=False)
class Triangular(ScaledTimes):
    """s_i √u, u uniform."""

    name: ClassVar[str] = "triangular"
    kernel: ClassVar = seconds


class Backoff(ag.Times):
    """An exponential time; every tenth job of a worker waits ten seconds more."""

    def seconds(self, worker, draw, start, rng):
        return rng.exponential(worker + 1) + (10.0 if draw % 10 == 9 else 0.0)


class Rush(ag.Times):
    """Deterministic times that double after ten seconds."""

    def seconds(self, worker, draw, start):
        return (worker + 1) * (2.0 if start > 10 else 1.0)


for times in (Backoff(), Rush(), Triangular("sqrt")):
    trace = ag.simulate("pure", times, n_workers=4, steps=100, seed=1)
    expect(type(times).__name__, trace.step_times[::10])

problem = ag.problems.Tridiagonal(20, n_workers=4)
run = ag.train(problem, "pure", 0.1, workers=ag.Virtual(Backoff()), steps=60)
expect("model", run.model)
