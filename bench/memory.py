"""Shared-memory training: sparse SGD against scikit-learn, and Leashed-SGD against Hogwild!.

The last rows give the peak memory of large models; see `bench.peak_memory`.

Two threads need two free cores, so each row reports the number of available CPUs. The figure
marked "independent" is the total rate of two concurrent runs that share no model.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from operator import itemgetter

import numpy as np
from scipy import sparse
from sklearn.linear_model import SGDClassifier

import asgrad as ag
from asgrad.experiments.papers.leashed import mnist_like
from bench.peak_memory import measure_peaks

N_SAMPLES, N_TEST, N_FEATURES, N_NONZEROS = 400_000, 40_000, 50_000, 75
STEPSIZE, REPEATS = 0.5, 5
GOALS = {("float64", 1): 1.3, ("float64", 2): 2.4, ("float32", 1): 1.8, ("float32", 2): 3.8}


def make_data() -> tuple[sparse.csr_matrix, np.ndarray]:
    """Return sparse samples with about 75 nonzeros each and noisy linear labels."""
    rng = np.random.default_rng(0)
    n_samples = N_SAMPLES + N_TEST
    columns = np.sort(
        rng.integers(0, N_FEATURES, (n_samples, N_NONZEROS), np.int32), axis=1
    ).ravel()
    values = rng.standard_normal(columns.size) / np.sqrt(N_NONZEROS)
    starts = np.arange(0, columns.size + 1, N_NONZEROS)
    features = sparse.csr_matrix((values, columns, starts), shape=(n_samples, N_FEATURES))
    features.sum_duplicates()
    scores = features @ rng.standard_normal(N_FEATURES) + 0.3 * rng.standard_normal(n_samples)
    return features, np.where(scores > 0, 1.0, -1.0)


def train_sklearn(
    features: sparse.csr_matrix, targets: np.ndarray, seed: int, shuffle: bool = True
):
    """Return the seconds per epoch and the weights of `SGDClassifier`."""
    model = SGDClassifier(
        loss="log_loss", penalty=None, max_iter=1, tol=None, learning_rate="constant",
        eta0=STEPSIZE, random_state=seed, shuffle=shuffle,
    )  # fmt: skip
    start = time.perf_counter()
    model.fit(features, targets)
    return time.perf_counter() - start, model.coef_[0]


def train_asgrad(problem: ag.Problem, dtype: str, seed: int) -> tuple[float, np.ndarray]:
    """Return the seconds per epoch and the weights of shared-memory training."""
    workers = ag.SharedMemory(scheme="downpour", balanced=True)
    run = ag.train(
        problem, "pure", STEPSIZE, workers=workers, steps=N_SAMPLES, seed=seed, dtype=dtype,
        evaluate_every=None,
    )  # fmt: skip
    return run.trace.header.end_time, run.model


def count_free_cpus(n_threads: int) -> float:
    """Return the number of CPUs that `n_threads` busy threads actually receive."""
    block, cpu_start, start = bytes(50_000_000), time.process_time(), time.perf_counter()
    threads = [threading.Thread(target=hashlib.sha256, args=(block,)) for _ in range(n_threads)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return (time.process_time() - cpu_start) / (time.perf_counter() - start)


def measure_independent_runs(features: sparse.csr_matrix, targets: np.ndarray, dtype: str) -> float:
    """Return the total samples per second of two independent, concurrent runs.

    This is the limit of the hardware: two free CPUs may be hyperthreads of the same core.
    """
    problem = ag.problems.Logistic(features, targets, n_workers=1, batch=1, reshuffle=True)
    packed = problem.packed(np.dtype(dtype))
    with ThreadPoolExecutor(2) as pool:
        pairs = [
            max(
                seconds
                for seconds, _ in pool.map(
                    partial(train_asgrad, problem, dtype), (2 * i, 2 * i + 1)
                )
            )
            for i in range(REPEATS)
        ]
    del packed
    return 2 * N_SAMPLES / min(pairs)


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload. Each time is the best of several alternating runs."""
    yield from measure_epochs()
    yield measure_leashed()
    yield from measure_peaks()


def measure_leashed() -> dict[str, object]:
    """Compare Leashed-SGD with Hogwild! on two threads, on the Leashed-SGD paper's network."""
    problem, free = mnist_like(2), count_free_cpus(2)
    packed = problem.packed(np.dtype(problem.dtype))
    best: dict[str, tuple[float, ag.TrainingResult]] = {}
    for _ in range(REPEATS):
        for scheme in ("leashed", "hogwild"):
            run = ag.train(
                problem, "pure", 0.05, workers=ag.SharedMemory(scheme=scheme), until_time=0.5,
                evaluate_every=None,
            )  # fmt: skip
            speed = run.trace.n_steps / run.trace.header.end_time
            best[scheme] = max(best.get(scheme, (0.0, run)), (speed, run), key=itemgetter(0))
    del packed
    (speed, leashed), (hogwild_speed, hogwild) = best["leashed"], best["hogwild"]
    retries = leashed.trace.jobs.retries.mean()
    delays = [run.trace.delays.mean() for run in (leashed, hogwild)]
    return {
        "job": f"network with {problem.dim} parameters, 2 threads, {free:.1f} CPUs free",
        "asgrad": f"leashed {speed:.0f}/s, {retries:.2f} retries/job, delay {delays[0]:.2f}",
        "plain": f"hogwild {hogwild_speed:.0f}/s, delay {delays[1]:.2f}",
        "ratio": speed / hogwild_speed,
        "goal": 0.9,
    }


def measure_epochs() -> Iterator[dict[str, object]]:
    """Yield the speed of one logistic regression epoch and the mean test accuracy over seeds."""
    features, targets = make_data()
    test, test_targets = features[N_SAMPLES:], targets[N_SAMPLES:]
    features, targets = features[:N_SAMPLES], targets[:N_SAMPLES]
    for (dtype, n_threads), reshuffle in product(GOALS, (1, 16)):
        problem = ag.problems.Logistic(
            features, targets, n_workers=n_threads, batch=1, reshuffle=reshuffle
        )
        packed = problem.packed(np.dtype(dtype))  # keep the packed data cached for all runs
        converted, free = features.astype(dtype), count_free_cpus(n_threads)
        pairs = [
            (train_asgrad(problem, dtype, i), train_sklearn(converted, targets, i))
            for i in range(REPEATS)
        ]
        measured = [
            [(t, np.mean(np.sign(test @ x) == test_targets)) for t, x in pair] for pair in pairs
        ]
        asgrad_time, sklearn_time = np.min(measured, axis=0)[:, 0]
        unshuffled_time = min(
            train_sklearn(converted, targets, i, shuffle=False)[0] for i in range(REPEATS)
        )
        accuracies = [f"{accuracy:.2%}" for accuracy in np.mean(measured, axis=0)[:, 1]]
        speeds = [
            f"{N_SAMPLES / seconds / 1e6:.2f}"
            for seconds in (asgrad_time, sklearn_time, unshuffled_time)
        ]
        if n_threads == 2 and reshuffle == 1:
            speeds[0] += (
                f" (independent {measure_independent_runs(features, targets, dtype) / 1e6:.2f})"
            )
        yield {
            "job": f"sparse logistic SGD, {dtype}, {n_threads} threads, {free:.1f} CPUs free"
            + ", reshuffle=16" * (reshuffle > 1),
            "asgrad": f"{speeds[0]} M samples/s, accuracy {accuracies[0]}",
            "plain": f"{speeds[1]} (unshuffled {speeds[2]}), {accuracies[1]}",
            "ratio": sklearn_time / asgrad_time,
            "goal": GOALS[dtype, n_threads] if reshuffle == 1 else None,
        }
        del packed
