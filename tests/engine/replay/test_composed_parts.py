"""Compare recipes that combine all kinds of parts with a plain NumPy implementation.

The traces have delays, links and outages. The parts apply in this order: local steps, error
feedback at the worker, the correction and the delay factor at a gradient's first use, the table
weights, and the optimizer.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from support import reference

pytestmark = pytest.mark.slow

N, DIM, GAMMA = 4, 6, 0.4
SLOPES = np.linspace(0.1, 1.0, DIM)
CENTERS = np.random.default_rng(1).normal(size=(N, DIM))


class NoisyQuadratic(ag.Problem):
    """f_i(x) = ½ Σ a_k (x_k − c_ik)², with deterministic noise per worker and draw."""

    n_workers, dim, smoothness = N, DIM, 1.0

    def gradient(self, x, worker, draw=0, rng=None):
        return SLOPES * (x - CENTERS[worker]) + 0.3 * np.sin(7.1 * draw + worker + np.arange(DIM))

    def loss(self, x):
        return float((SLOPES * (x - CENTERS) ** 2).sum() / (2 * N))


class ReferenceParts(NamedTuple):
    """Reference implementations of a recipe's parts."""

    eta: float = 0.0
    """Local stepsize."""
    k: int = DIM
    """Coordinates kept by TopK with error feedback."""
    factor: Callable[[int], float] = lambda delay: 1.0
    correct: Callable[..., np.ndarray] = lambda g, x_read, x_now: g
    optimizer: Callable[..., np.ndarray] = lambda x, d, gamma, delay: x - gamma * d


def final_model(trace: ag.Trace, problem: NoisyQuadratic, twin: ReferenceParts) -> np.ndarray:
    """Return the last model."""
    jobs, rows = trace.jobs, trace.contributions
    errors, encoded, entered = np.zeros((N, DIM)), {}, {}
    arrivals = [
        np.flatnonzero(jobs.delivered & (jobs.worker == worker)).tolist() for worker in range(N)
    ]
    models = [problem.x0]

    def delivered(wanted: int) -> np.ndarray:
        """Return a job's encoded gradient, after encoding its worker's earlier jobs."""
        worker = jobs.worker[wanted]
        while wanted not in encoded:
            job = arrivals[worker].pop(0)
            a, y = errors[worker] * (not jobs.fresh[job]), models[jobs.read_step[job]]
            for draw in range(jobs.draw[job], jobs.draw[job] + jobs.work[job]):
                g = problem.gradient(y, worker, draw)
                a, y = a + g, y - twin.eta * g
            encoded[job] = np.where(np.argsort(np.argsort(-abs(a))) < twin.k, a, 0)
            errors[worker] = a - encoded[job]
        return encoded[wanted]

    for step in range(trace.n_steps):
        now, oldest, direction = models[-1], 0, np.zeros(DIM)
        for row in np.flatnonzero((rows.first_step <= step) & (step < rows.end_step)):
            job = rows.job[row]
            if job not in entered:
                delay = step - jobs.read_step[job]
                g = twin.correct(delivered(job), models[jobs.read_step[job]], now)
                entered[job], oldest = twin.factor(delay) * g, max(oldest, delay)
            direction = direction + rows.weight[row] * entered[job]
        models.append(twin.optimizer(now, direction, GAMMA, oldest))
    return models[-1]


COMPOSED: dict[str, Callable[[], ReferenceParts]] = {
    "local-steps:n=3/1/2/4,stepsize=0.1+top-k:k=2,feedback=true"
    "+delay-compensation:strength=0.3,decay=0.8+polynomial+amsgrad:decay=0.9,max_delay=1": lambda: (
        ReferenceParts(
            0.1, 2, lambda delay: (1 + delay) ** -0.5, reference.Compensation(0.3, 0.8),
            reference.AMSGrad(0.9, 0.9, 1e-8, threshold=1),
        )
    ),
    "local-steps:n=2,stepsize=0.2+top-k:k=1,feedback=true+mixing:0.2+hinge:2,max_delay=1+nesterov:0.5":
    lambda: ReferenceParts(
        0.2, 1, lambda delay: 1 / (2 * max(0, delay - 1) + 1),
        lambda g, x_read, x_now: 0.2 * g + x_now - x_read, reference.Nesterov(0.5),
    ),
}  # fmt: skip
METHODS: list[Any] = [
    "buffered:3", "buffered:2,concurrency=3", "local-sgd:n=4,least=2", "rennala:batch=3", "malenia",
    "ringmaster:max_delay=2,stop_stale=true", "ringleader", "ace", "mindflayer:allotted=9",
    "ata:batch=6", "random:wait=2",
]  # fmt: skip
TIMES = "exponential:scale=1+links:latency=0.1,bandwidth=90,size=48+outages:uptime=25,downtime=2"


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("parts", COMPOSED)
def test_composed_parts_match_numpy(parts: str, method: str) -> None:
    problem = NoisyQuadratic()
    given = re.sub(r"\bn=[\d/]+,", "", parts) if "local-sgd" in method else parts  # it sets n
    trace = ag.simulate(f"{method}+{given}", TIMES, n_workers=N, steps=30, seed=3)
    assert trace.summary.n_lost
    actual = ag.replay(trace, problem, GAMMA, evaluations=0).models[:, 0]
    assert_allclose(actual, final_model(trace, problem, COMPOSED[parts]()), rtol=1e-10, atol=1e-12)
