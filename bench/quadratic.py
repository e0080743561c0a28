"""Updates per second on a noisy tridiagonal quadratic with 1000 workers.

Methods that use every gradient spend about half of the replay on its Gaussian noise. That code is
vectorized, and a cheaper generator would change the results of stored runs.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag

DIM, N_WORKERS, NOISE, STEPSIZE = 1729, 1000, 0.01, 0.05
THRESHOLD = N_WORKERS // 8
REPEATS = 3


class Pure:
    """A NumPy server that steps with every gradient. Subclasses implement the other methods."""

    def __init__(self) -> None:
        self.x, self.steps = np.zeros(DIM), 0
        self.x[0] = np.sqrt(DIM)

    def step(self, direction: np.ndarray) -> None:
        """Take one SGD step."""
        self.x = self.x - STEPSIZE * direction
        self.steps += 1

    def arrive(self, worker: int, delay: int, g: np.ndarray) -> None:
        """Process one gradient."""
        self.step(g)


class Ringmaster(Pure):
    """Drops stale gradients."""

    def arrive(self, worker: int, delay: int, g: np.ndarray) -> None:
        """Process one gradient."""
        if delay < THRESHOLD:
            self.step(g)


class Rennala(Pure):
    """Averages a batch of fresh gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.n_buffered, self.batch = 0, np.zeros(DIM)

    def arrive(self, worker: int, delay: int, g: np.ndarray) -> None:
        """Process one gradient."""
        if delay == 0:
            self.batch += g
            self.n_buffered += 1
            if self.n_buffered == THRESHOLD:
                self.step(self.batch / THRESHOLD)
                self.n_buffered, self.batch = 0, np.zeros(DIM)


class ACE(Pure):
    """Keeps each worker's latest gradient, and updates their sum incrementally."""

    def __init__(self) -> None:
        super().__init__()
        self.latest: dict[int, np.ndarray] = {}
        self.total = np.zeros(DIM)

    def arrive(self, worker: int, delay: int, g: np.ndarray) -> None:
        """Process one gradient."""
        self.total += g - self.latest.get(worker, 0.0)
        self.latest[worker] = g
        if len(self.latest) == N_WORKERS:
            self.step(self.total / N_WORKERS)


class Ringleader(Pure):
    """Keeps two tables of gradient sums, and updates the sum of their means only for a step."""

    def __init__(self) -> None:
        super().__init__()
        self.table: dict[int, tuple[np.ndarray, int]] = {}
        self.spare: dict[int, tuple[np.ndarray, int]] = {}
        self.served: set[int] = set()
        self.total = np.zeros(DIM)

    def arrive(self, worker: int, delay: int, g: np.ndarray) -> None:
        """Process one gradient."""
        table = self.spare if worker in self.served else self.table
        old, count = table.get(worker, (None, 0))
        table[worker] = new, _ = g if old is None else old + g, count + 1
        if table is self.spare or len(table) < N_WORKERS:
            return
        if self.served:
            self.total += new / (count + 1) - old / count
        else:
            self.total = sum(entry / size for entry, size in table.values())
        self.step(self.total / N_WORKERS)
        self.served.add(worker)
        if len(self.served) == N_WORKERS:
            self.table, self.spare, self.served = self.spare, {}, set()


def measure_baseline(server: Pure, steps: int) -> float:
    """Return the updates per second of a heap-based loop that computes gradients at dispatch."""
    rng = np.random.default_rng(0)

    def gradient(x: np.ndarray) -> np.ndarray:
        g = 0.5 * x
        g[:-1] -= 0.25 * x[1:]
        g[1:] -= 0.25 * x[:-1]
        g[0] += 0.25
        return g + NOISE * rng.standard_normal(DIM)

    def draw_duration(worker: int) -> float:
        return worker + 1 + abs(rng.normal(0.0, np.sqrt(worker + 1.0)))

    heap = [(draw_duration(w), w, 0, gradient(server.x)) for w in range(N_WORKERS)]
    heapq.heapify(heap)
    start = time.perf_counter()
    while server.steps < steps:
        now, worker, read_step, g = heap[0]
        server.arrive(worker, server.steps - read_step, g)
        job = now + draw_duration(worker), worker, server.steps, gradient(server.x)
        heapq.heapreplace(heap, job)
    return steps / (time.perf_counter() - start)


def measure_asgrad(method: ag.Method, steps: int, n_lanes: int) -> float:
    """Return the updates per second of simulation plus replay, summed over all stepsizes."""
    problem = ag.problems.Tridiagonal(DIM, n_workers=N_WORKERS, noise=NOISE)
    stepsizes = STEPSIZE * 0.9 ** np.arange(n_lanes)
    start = time.perf_counter()
    trace = ag.simulate(method, ag.times.HalfNormal(), n_workers=N_WORKERS, steps=steps)
    ag.replay(trace, problem, stepsizes, evaluations=1)
    return steps * n_lanes / (time.perf_counter() - start)


def make_cases() -> Iterator[tuple[type[Pure], ag.Method, int, int, float]]:
    """Yield (baseline server, method, baseline steps, asgrad steps, target speedup).

    ACE and Ringleader wait for the slowest worker before their first step, so both sides take the
    same number of steps.
    """
    yield Pure, ag.methods.Pure(), 20_000, 40_000, 20.0
    yield Ringmaster, ag.methods.Ringmaster(max_delay=THRESHOLD), 6_000, 20_000, 20.0
    yield Rennala, ag.methods.Rennala(batch=THRESHOLD), 60, 400, 27.0
    yield ACE, ag.methods.ACE(), 40_000, 40_000, 20.0
    yield Ringleader, ag.methods.Ringleader(), 6_000, 6_000, 20.0


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield rows for one and for ten stepsizes. Each rate is the best of `REPEATS` runs."""
    for server, method, baseline_steps, steps, goal in make_cases():
        measure_asgrad(method, 2, 1)
        repeats = [
            (
                measure_baseline(server(), baseline_steps),
                measure_asgrad(method, steps, 1),
                measure_asgrad(method, steps, 10),
            )
            for _ in range(REPEATS)
        ]
        baseline, *rates = np.max(repeats, axis=0)
        for label, rate in zip(("one stepsize", "10 stepsizes"), rates, strict=True):
            yield {
                "job": f"quadratic, d = {DIM}, n = {N_WORKERS}, {method.name}, {label}",
                "asgrad": f"{rate:.0f} updates/s",
                "plain": f"{baseline:.0f} updates/s",
                "ratio": rate / baseline,
                "goal": goal,
            }
