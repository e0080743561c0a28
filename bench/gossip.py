"""Decentralized SGD: replay with many nodes or stepsizes, and the spectrum of a large graph."""

from __future__ import annotations

import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag
from asgrad.engine.replay import prepare

DIM = 100


def time_replay(n_workers: int, steps: int, stepsizes: object) -> float:
    """Return the CPU seconds of a D-PSGD replay on a ring, best of four."""
    problem = ag.problems.Tridiagonal(DIM, n_workers=n_workers)
    trace = ag.simulate("d-psgd", "fixed", n_workers=n_workers, steps=steps)
    prepared, durations = prepare(trace, problem, 0), []
    for _ in range(4):
        start = time.process_time()
        ag.replay(trace, problem, stepsizes, prepared=prepared, threads=1)
        durations.append(time.process_time() - start)
    return min(durations)


def time_memory_pass(n_workers: int) -> float:
    """Return the CPU seconds needed to read and write all models once."""
    models, out, durations = np.ones((n_workers, DIM)), np.ones((n_workers, DIM)), []
    for _ in range(100):
        start = time.process_time()
        np.multiply(models, 0.5, out=out)
        durations.append(time.process_time() - start)
    return float(np.median(durations))


def time_baseline(n_workers: int, steps: int) -> float:
    """Return the CPU seconds of one D-PSGD run in NumPy, vectorized over workers."""
    w = ag.graphs.Network.of("ring", n_workers).matrix.toarray()
    x, b = np.zeros((n_workers, DIM)), np.zeros(DIM)
    b[0] = -0.25
    start = time.process_time()
    for _ in range(steps):
        g = 0.5 * x
        g[:, 1:] -= 0.25 * x[:, :-1]
        g[:, :-1] -= 0.25 * x[:, 1:]
        x = w @ x - 0.1 * (g - b)
    return time.process_time() - start


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload."""
    step, memory_pass = time_replay(10_000, 200, 0.1) / 200, time_memory_pass(10_000)
    yield {
        "job": f"D-PSGD on a ring of 10000 nodes, d = {DIM}, one step including gradients",
        "asgrad": f"{1e3 * step:.2f} ms (goal 2 passes)",
        "plain": f"{1e3 * memory_pass:.2f} ms, one pass",
        "ratio": memory_pass / step,
        "goal": 0.5,
    }
    batched, single = time_replay(16, 2000, np.geomspace(0.01, 1.0, 32)), time_baseline(16, 2000)
    yield {
        "job": f"D-PSGD on a ring of 16 nodes, d = {DIM}, 32 stepsizes, 2000 steps",
        "asgrad": f"{batched:.3f} s",
        "plain": f"{32 * single:.3f} s, sequential",
        "ratio": 32 * single / batched,
        "goal": 8.0,
    }
    start = time.perf_counter()
    graph = ag.graphs.Network.of("random-regular", 1_000_000)
    eigenvalue = graph.eigenvalue
    yield {
        "job": "build a random 4-regular graph with 10^6 nodes and compute its λ",
        "asgrad": f"{time.perf_counter() - start:.1f} s (goal 60), λ = {eigenvalue:.3f}",
        "plain": "",
        "ratio": None,
        "goal": None,
    }
