"""Updates per second on a noisy tridiagonal quadratic with 1000 workers."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag

DIM, N_WORKERS, NOISE, STEPSIZE = 1729, 1000, 0.01, 0.05
THRESHOLD = N_WORKERS // 8


def measure_baseline(method: str, n_arrivals: int) -> float:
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

    x = np.zeros(DIM)
    x[0] = np.sqrt(DIM)
    heap = [(draw_duration(w), w, 0, gradient(x)) for w in range(N_WORKERS)]
    heapq.heapify(heap)
    steps, n_buffered, batch = 0, 0, np.zeros(DIM)
    start = time.perf_counter()
    for _ in range(n_arrivals):
        now, worker, read_step, g = heap[0]
        delay = steps - read_step
        if method == "pure" or (method == "ringmaster" and delay < THRESHOLD):
            x = x - STEPSIZE * g
            steps += 1
        elif method == "rennala" and delay == 0:
            batch += g
            n_buffered += 1
            if n_buffered == THRESHOLD:
                x = x - STEPSIZE * batch / THRESHOLD
                steps, n_buffered, batch = steps + 1, 0, np.zeros(DIM)
        heapq.heapreplace(heap, (now + draw_duration(worker), worker, steps, gradient(x)))
    return steps / (time.perf_counter() - start)


def measure_asgrad(method: ag.Method, steps: int, n_lanes: int) -> float:
    """Return the updates per second of simulation plus replay, summed over all stepsizes."""
    problem = ag.problems.Tridiagonal(DIM, n_workers=N_WORKERS, noise=NOISE)
    stepsizes = STEPSIZE * 0.9 ** np.arange(n_lanes)
    start = time.perf_counter()
    trace = ag.simulate(method, ag.times.HalfNormal(), n_workers=N_WORKERS, steps=steps)
    ag.replay(trace, problem, stepsizes, evaluations=1)
    return steps * n_lanes / (time.perf_counter() - start)


def make_cases() -> Iterator[tuple[str, ag.Method, int, int, float]]:
    """Yield (name, method, baseline arrivals, asgrad steps, target speedup)."""
    yield "pure", ag.methods.Pure(), 20_000, 40_000, 10.0
    yield "ringmaster", ag.methods.Ringmaster(max_delay=THRESHOLD), 20_000, 20_000, 20.0
    yield "rennala", ag.methods.Rennala(batch=THRESHOLD), 20_000, 400, 27.0


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield rows for one and for ten stepsizes. Each rate is the best of three runs."""
    for name, method, arrivals, steps, goal in make_cases():
        for n_lanes in (1, 10):
            measure_asgrad(method, 2, n_lanes)
            pairs = [
                (measure_asgrad(method, steps, n_lanes), measure_baseline(name, arrivals))
                for _ in range(3)
            ]
            rate, baseline = np.max(pairs, axis=0)
            label = "one stepsize" if n_lanes == 1 else f"{n_lanes} stepsizes"
            yield {
                "job": f"quadratic, d = {DIM}, n = {N_WORKERS}, {name}, {label}",
                "asgrad": f"{rate:.0f} updates/s",
                "plain": f"{baseline:.0f} updates/s",
                "ratio": rate / baseline,
                "goal": goal,
            }
