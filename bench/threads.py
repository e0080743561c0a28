"""Training on two threads: updates per second and the server's overhead per update."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np

import asgrad as ag

DIM, N_WORKERS = 300, 2


def make_problem(n_samples: int) -> ag.Problem:
    """Return dense logistic regression with full local gradients over `n_samples` per worker."""
    rng = np.random.default_rng(0)
    features = rng.normal(size=(N_WORKERS * n_samples, DIM)) / np.sqrt(DIM)
    targets = np.where(rng.random(N_WORKERS * n_samples) < 0.5, 1.0, -1.0)
    return ag.problems.Logistic((features, targets), n_workers=N_WORKERS)


def measure_baseline(problem: ag.Problem, steps: int) -> float:
    """Return the updates per second of one thread that calls the compiled gradient in a loop."""
    compute = problem.kernels().gradient
    packed = problem.pack(np.float64)
    scratch, picks = problem.buffers(1, np.float64)
    x, g = np.zeros((DIM, 1)), np.empty((DIM, 1))
    compute(*packed, x, 0, 0, 0, g, scratch, picks)
    start = time.perf_counter()
    for step in range(steps):
        compute(*packed, x, step % N_WORKERS, step, 0, g, scratch, picks)
        x -= 0.01 * g
    return steps / (time.perf_counter() - start)


def measure_independent_loops(problem: ag.Problem, steps: int) -> float:
    """Return the total updates per second of independent loops: the hardware's limit."""
    with ThreadPoolExecutor(N_WORKERS) as pool:
        return sum(
            pool.map(measure_baseline, [problem] * N_WORKERS, [steps // N_WORKERS] * N_WORKERS)
        )


def measure_train(problem: ag.Problem, steps: int) -> float:
    """Return the updates per second of `train` on threads."""
    run = ag.train(problem, ag.methods.Pure(), 0.01, steps=steps, evaluate_every=1e9)
    return steps / run.trace.header.end_time


def time_server(steps: int) -> float:
    """Return the server's microseconds per update when gradients arrive instantly."""
    from asgrad.training.server.server import ParameterServer
    from asgrad.training.server.updates import ModelUpdater

    problem = make_problem(2)
    method = ag.methods.Pure()
    init = method.begin(2, 0)
    updater = ModelUpdater(problem, ag.recipes.Parts(), init, problem.x0, 0.01, "float64", {})
    server = ParameterServer(method, init, 2, updater)
    gradient = np.zeros((DIM, 1))
    pending = list(server.start(0.0).assigned)
    start = time.perf_counter()
    for step in range(steps):
        pending += server.arrive(pending.pop(0), gradient, float(step)).assigned
    return 1e6 * (time.perf_counter() - start) / steps


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield the server overhead, then rows for gradients of about 20 µs, 200 µs, 1 ms and 2 ms."""
    yield {
        "job": "server overhead per update, d = 300 (goal 50 µs)",
        "asgrad": f"{min(time_server(5000) for _ in range(3)):.1f} µs",
        "plain": "",
        "ratio": None,
        "goal": None,
    }
    for n_samples, steps in ((15, 8000), (150, 6000), (900, 2000), (1800, 1000)):
        problem = make_problem(n_samples)
        measure_train(problem, 10)
        variants = measure_baseline, measure_independent_loops, measure_train
        rates = np.array(
            [[measure(problem, steps // 4) for measure in variants] for _ in range(12)]
        )
        baseline, _, rate = np.median(rates, axis=0)
        _, limit, ratio = np.median(rates / rates[:, :1], axis=0)
        yield {
            "job": f"train on {N_WORKERS} threads, gradients of {1e6 / baseline:.0f} µs",
            "asgrad": f"{rate:.0f} updates/s; independent loops: {limit:.2f}×",
            "plain": f"{baseline:.0f} updates/s (one thread)",
            "ratio": float(ratio),
            "goal": 1.9 if baseline < 1000 else None,
        }
