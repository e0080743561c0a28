"""The AsGrad notebook's workload: 3 methods × 10 stepsizes × 500 steps, ‖∇f‖ at every step."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from scipy import sparse

import asgrad as ag
from asgrad._base.system import cpu_count

N_WORKERS, N_SAMPLES, N_STEPS, REGULARIZATION = 10, 24_600, 500, 0.1
STEPSIZES = np.geomspace(1e-4, 5e-2, 10)
METHODS = {
    "pure": ag.methods.Pure(),
    "random": ag.methods.Random(),
    "shuffled": ag.methods.Shuffled(),
}


def load_data(path: str | None) -> tuple[sparse.csr_matrix, np.ndarray, str]:
    """Return features, targets and a name: w7a from `path`, or random data of equal sparsity."""
    if path and Path(path).is_file():
        loaded = ag.problems.load(path)
        return loaded.features[:N_SAMPLES], loaded.targets[:N_SAMPLES], Path(path).name
    rng = np.random.default_rng(0)
    features = sparse.random(N_SAMPLES, 300, 0.039, "csr", rng=rng)
    features.data[:] = 1.0
    return features, np.where(rng.random(N_SAMPLES) < 0.03, 1.0, -1.0), "random data like w7a"


def run_asgrad(features: sparse.csr_matrix, targets: np.ndarray) -> dict[str, np.ndarray]:
    """Simulate three traces, replay ten stepsizes on each and return the gradient norms."""
    problem = ag.problems.Logistic(
        (features, targets), n_workers=N_WORKERS, split="contiguous",
        regularizer="nonconvex", regularization=REGULARIZATION,
    )  # fmt: skip
    threads = cpu_count()
    traces = {
        name: ag.simulate(method, ag.times.Normal(), n_workers=N_WORKERS, steps=N_STEPS)
        for name, method in METHODS.items()
    }
    tasks = [(name, part) for name in traces for part in np.array_split(STEPSIZES, threads)]

    def run(task: tuple[str, np.ndarray]) -> np.ndarray:
        name, stepsizes = task
        result = ag.replay(traces[name], problem, stepsizes, evaluations=N_STEPS, threads=1)
        return result.gradient_norm

    with ThreadPoolExecutor(threads) as pool:
        norms = list(pool.map(run, tasks))
    return {
        name: np.concatenate(
            [n for (m, _), n in zip(tasks, norms, strict=True) if m == name], axis=1
        )
        for name in traces
    }


def run_baseline(
    features: np.ndarray, targets: np.ndarray, name: str, stepsize: float, steps: int
) -> list[float]:
    """Return the gradient norms of one run of a sequential NumPy loop on dense matrices."""
    rng = np.random.default_rng(0)
    shards = np.array_split(np.arange(targets.size), N_WORKERS)
    parts = [(features[rows], targets[rows]) for rows in shards]

    def local_gradient(x: np.ndarray, worker: int) -> np.ndarray:
        a, y = parts[worker]
        sigma = 1.0 / (1.0 + np.exp(y * (a @ x)))
        return -(a.T @ (y * sigma)) / y.size + 2 * REGULARIZATION * x / (1 + x * x) ** 2

    def norm(x: np.ndarray) -> float:
        sigma = 1.0 / (1.0 + np.exp(targets * (features @ x)))
        gradient = -(features.T @ (targets * sigma)) / targets.size
        return float(np.linalg.norm(gradient + 2 * REGULARIZATION * x / (1 + x * x) ** 2))

    def draw_duration(worker: int) -> float:
        return abs(rng.normal(worker + 1, worker + 1)) + 1

    x = np.zeros(features.shape[1])
    norms = [norm(x)]
    running: list[tuple[float, int, int]] = []
    queues: list[list[np.ndarray]] = [[x] for _ in range(N_WORKERS)]
    order = 0
    for worker in range(N_WORKERS):
        heapq.heappush(running, (draw_duration(worker), order, worker))
        order += 1
    permutation: list[int] = []
    for _ in range(steps):
        now, _, worker = heapq.heappop(running)
        x = x - stepsize * local_gradient(queues[worker].pop(0), worker)
        norms.append(norm(x))
        chosen = worker
        if name == "random":
            chosen = int(rng.integers(N_WORKERS))
        elif name == "shuffled":
            permutation = permutation or list(rng.permutation(N_WORKERS))
            chosen = int(permutation.pop())
        queues[chosen].append(x)
        for ready in {worker, chosen}:
            busy = any(w == ready for _, _, w in running)
            if queues[ready] and not busy:
                heapq.heappush(running, (now + draw_duration(ready), order, ready))
                order += 1
    return norms


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row. The baseline is timed on 20 steps per method and extrapolated."""
    features, targets, name = load_data(path)
    run_asgrad(features[:500], targets[:500])  # compile or load the kernels
    start = time.perf_counter()
    run_asgrad(features, targets)
    seconds = time.perf_counter() - start
    dense = features.toarray()
    steps = 20
    start = time.perf_counter()
    for method in METHODS:
        run_baseline(dense, targets, method, 1e-3, steps)
    baseline = (time.perf_counter() - start) / (len(METHODS) * steps)
    baseline *= len(METHODS) * STEPSIZES.size * N_STEPS
    yield {
        "job": f"notebook: 3 methods × 10 stepsizes × {N_STEPS} steps, {name}",
        "asgrad": f"{seconds:.2f} s",
        "plain": f"{baseline:.0f} s",
        "ratio": baseline / seconds,
        "goal": 150.0,
    }
