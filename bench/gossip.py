"""Models without a server: a step of many nodes, many lanes of few, and λ of a large graph."""

from __future__ import annotations

import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag
from asgrad.engine.replay import prepare

DIM = 100


def ours(n_workers: int, steps: int, stepsizes: object) -> float:
    """Processor seconds of a replay of D-PSGD on a ring, the best of four."""
    problem = ag.problems.Tridiagonal(DIM, n_workers=n_workers)
    trace = ag.simulate("d-psgd", "fixed", n_workers=n_workers, steps=steps)
    prepared, took = prepare(trace, problem, 0), []
    for _ in range(4):
        start = time.process_time()
        ag.replay(trace, problem, stepsizes, prepared=prepared, threads=1)
        took.append(time.process_time() - start)
    return min(took)


def one_pass(n_workers: int) -> float:
    """Seconds in which all models are read and written once."""
    models, others, took = np.ones((n_workers, DIM)), np.ones((n_workers, DIM)), []
    for _ in range(100):
        start = time.process_time()
        np.multiply(models, 0.5, out=others)
        took.append(time.process_time() - start)
    return float(np.median(took))


def plain(n_workers: int, steps: int) -> float:
    """Processor seconds of one run in NumPy, all workers at once."""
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
    """Measure."""
    step, once = ours(10_000, 200, 0.1) / 200, one_pass(10_000)
    yield {
        "job": f"D-PSGD on a ring of 10000 nodes, d = {DIM}, a step with its gradients",
        "asgrad": f"{1e3 * step:.2f} ms (goal 2 passes)",
        "plain": f"{1e3 * once:.2f} ms, one pass",
        "ratio": once / step,
        "goal": 0.5,
    }
    lanes, alone = ours(16, 2000, np.geomspace(0.01, 1.0, 32)), plain(16, 2000)
    yield {
        "job": f"D-PSGD on a ring of 16 nodes, d = {DIM}, 32 stepsizes, 2000 steps",
        "asgrad": f"{lanes:.3f} s",
        "plain": f"{32 * alone:.3f} s, one after the other",
        "ratio": 32 * alone / lanes,
        "goal": 8.0,
    }
    start = time.perf_counter()
    graph = ag.graphs.Network.of("random-regular", 1_000_000)
    found = graph.eigenvalue
    yield {
        "job": "a random graph of 10^6 nodes with 4 neighbours each, made, and its λ",
        "asgrad": f"{time.perf_counter() - start:.1f} s (goal 60), λ = {found:.3f}",
        "plain": "",
        "ratio": None,
        "goal": None,
    }
