"""Threads that share one model: on sparse data against scikit-learn's SGDClassifier, an epoch each;
a network with Leashed-SGD against Hogwild!.

Two threads are fast only where two processors are free: how many were, is said, and how fast two
runs are that share nothing ("apart").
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
from asgrad.papers.leashed import mnist_like

N_ROWS, N_TEST, N_COLUMNS, A_ROW = 400_000, 40_000, 50_000, 75
STEPSIZE, REPEATS = 0.5, 5
GOALS = {("float64", 1): 1.3, ("float64", 2): 2.4, ("float32", 1): 1.8, ("float32", 2): 3.8}


def data() -> tuple[sparse.csr_matrix, np.ndarray]:
    """Rows of 75 numbers, and the side of a plane on which they lie, with some noise."""
    rng = np.random.default_rng(0)
    n_rows = N_ROWS + N_TEST
    columns = np.sort(rng.integers(0, N_COLUMNS, (n_rows, A_ROW), np.int32), axis=1).ravel()
    values = rng.standard_normal(columns.size) / np.sqrt(A_ROW)
    starts = np.arange(0, columns.size + 1, A_ROW)
    rows = sparse.csr_matrix((values, columns, starts), shape=(n_rows, N_COLUMNS))
    rows.sum_duplicates()
    scores = rows @ rng.standard_normal(N_COLUMNS) + 0.3 * rng.standard_normal(n_rows)
    return rows, np.where(scores > 0, 1.0, -1.0)


def sklearns(rows: sparse.csr_matrix, targets: np.ndarray, seed: int, shuffle: bool = True):
    """Return the seconds of one epoch, and the model."""
    model = SGDClassifier(
        loss="log_loss", penalty=None, max_iter=1, tol=None, learning_rate="constant",
        eta0=STEPSIZE, random_state=seed, shuffle=shuffle,
    )  # fmt: skip
    start = time.perf_counter()
    model.fit(rows, targets)
    return time.perf_counter() - start, model.coef_[0]


def ours(problem: ag.Problem, dtype: str, seed: int) -> tuple[float, np.ndarray]:
    """Return the seconds of one epoch, and the model."""
    workers = ag.SharedMemory(scheme="downpour", balanced=True)
    run = ag.train(
        problem, "pure", STEPSIZE, workers=workers, steps=N_ROWS, seed=seed, dtype=dtype,
        evaluate_every=None,
    )  # fmt: skip
    return run.trace.header.end_time, run.model


def free_processors(n_threads: int) -> float:
    """Return how many processors so many busy threads get."""
    block, busy, start = bytes(50_000_000), time.process_time(), time.perf_counter()
    threads = [threading.Thread(target=hashlib.sha256, args=(block,)) for _ in range(n_threads)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return (time.process_time() - busy) / (time.perf_counter() - start)


def apart(rows: sparse.csr_matrix, targets: np.ndarray, dtype: str) -> float:
    """Return the rows a second of two runs at once that share nothing: what the machine allows.

    Two processors that are free may still be the two halves of one core.
    """
    problem = ag.problems.Logistic(rows, targets, n_workers=1, batch=1, reshuffle=True)
    held = problem.packed(np.dtype(dtype))
    with ThreadPoolExecutor(2) as pool:
        pairs = [
            max(took for took, _ in pool.map(partial(ours, problem, dtype), (2 * i, 2 * i + 1)))
            for i in range(REPEATS)
        ]
    del held
    return 2 * N_ROWS / min(pairs)


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Measure by turns; the best of each counts."""
    yield from epochs()
    yield shared_network()


def shared_network() -> dict[str, object]:
    """Return the steps a second of two threads on Leashed-SGD's network, with and without leash."""
    problem, free = mnist_like(2), free_processors(2)
    held = problem.packed(np.dtype(problem.dtype))
    best: dict[str, tuple[float, ag.TrainingResult]] = {}
    for _ in range(REPEATS):
        for scheme in ("leashed", "hogwild"):
            run = ag.train(
                problem, "pure", 0.05, workers=ag.SharedMemory(scheme=scheme), until_time=0.5,
                evaluate_every=None,
            )  # fmt: skip
            speed = run.trace.n_steps / run.trace.header.end_time
            best[scheme] = max(best.get(scheme, (0.0, run)), (speed, run), key=itemgetter(0))
    del held
    (speed, leashed), (other, hogwild) = best["leashed"], best["hogwild"]
    failed = leashed.trace.jobs.retries.mean()
    delays = [run.trace.delays.mean() for run in (leashed, hogwild)]
    return {
        "job": f"a network of {problem.dim} numbers, 2 threads, {free:.1f} CPUs free",
        "asgrad": f"leashed {speed:.0f}/s, {failed:.0%} fail, delay {delays[0]:.2f}",
        "plain": f"hogwild {other:.0f}/s, delay {delays[1]:.2f}",
        "ratio": speed / other,
        "goal": 0.9,
    }


def epochs() -> Iterator[dict[str, object]]:
    """Compare an epoch of logistic regression; what is right is the mean over the seeds."""
    rows, targets = data()
    test, answers = rows[N_ROWS:], targets[N_ROWS:]
    rows, targets = rows[:N_ROWS], targets[:N_ROWS]
    for (dtype, n_threads), together in product(GOALS, (1, 16)):
        problem = ag.problems.Logistic(
            rows, targets, n_workers=n_threads, batch=1, reshuffle=together
        )
        held = problem.packed(np.dtype(dtype))  # once for all runs
        theirs, free = rows.astype(dtype), free_processors(n_threads)
        pairs = [(ours(problem, dtype, i), sklearns(theirs, targets, i)) for i in range(REPEATS)]
        measured = [[(t, np.mean(np.sign(test @ x) == answers)) for t, x in pair] for pair in pairs]
        took, plain = np.min(measured, axis=0)[:, 0]
        in_order = min(sklearns(theirs, targets, i, shuffle=False)[0] for i in range(REPEATS))
        right = [f"{share:.2%}" for share in np.mean(measured, axis=0)[:, 1]]
        speeds = [f"{N_ROWS / seconds / 1e6:.2f}" for seconds in (took, plain, in_order)]
        if n_threads == 2 and together == 1:
            speeds[0] += f" (apart {apart(rows, targets, dtype) / 1e6:.2f})"
        yield {
            "job": f"sparse logistic SGD, {dtype}, {n_threads} threads, {free:.1f} CPUs free"
            + ", rows by 16" * (together > 1),
            "asgrad": f"{speeds[0]} M rows/s, {right[0]} right",
            "plain": f"{speeds[1]} (unshuffled {speeds[2]}), {right[1]}",
            "ratio": plain / took,
            "goal": GOALS[dtype, n_threads] if together == 1 else None,
        }
        del held
