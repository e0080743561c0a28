"""Workloads that easily take a slow path, here and in another checkout.

Usage: ``python -m bench.slow_paths CHECKOUT [--only NAME ...] [--data FOLDER]``

Each workload prints a ratio of CPU times on one thread, except for `smoothness`, `functions` and
`estimator`, which print seconds.
Not every processor is slow on the subnormal numbers that long runs with momentum produce.
FOLDER holds Banking77's train.csv for `tuning` and `smoothness`; otherwise the text is generated.
"""

from __future__ import annotations

import csv
import os
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from scipy import sparse
from sklearn.feature_extraction.text import TfidfVectorizer

import asgrad as ag
from bench.checkouts import ROOT, make_parser, run_workload
from bench.processor import describe_processor

_DATA_VARIABLE = "BENCH_BANKING77"


def time_best(*calls: Callable[[], object], rounds: int = 3) -> np.ndarray:
    """Return the least CPU seconds of each call. They alternate, so they share any load."""
    seconds = np.empty((rounds, len(calls)))
    for turn, index in np.ndindex(seconds.shape):
        start = time.process_time()
        calls[index]()
        seconds[turn, index] = time.process_time() - start
    return seconds.min(axis=0)


def make_text(n_rows: int, n_columns: int, n_words: int) -> tuple[sparse.csr_array, np.ndarray]:
    """Return rows with Zipf columns, and random labels."""
    rng = np.random.default_rng(0)
    rows = np.repeat(np.arange(n_rows), n_words)
    columns = rng.permutation(n_columns)[(n_columns ** rng.random(rows.size)).astype(int)]
    values = np.full(rows.size, n_words**-0.5)
    return sparse.csr_array((values, (rows, columns)), (n_rows, n_columns)), rng.random(
        n_rows
    ) < 0.5


def _load_text() -> tuple[sparse.csr_array, np.ndarray]:
    """Return TF-IDF features of words and word pairs, and whether a query's class is on cards."""
    if _DATA_VARIABLE not in os.environ:
        return make_text(10_003, 23_608, 20)
    with Path(os.environ[_DATA_VARIABLE], "train.csv").open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    features = TfidfVectorizer(ngram_range=(1, 2)).fit_transform(row["text"] for row in rows)
    return features, np.array(["card" in row["category"] for row in rows])


def _bind_replay(
    recipe: str, problem: ag.Problem, stepsizes: list[float], steps: int, evaluations: int = 0
) -> Callable[[], object]:
    trace = ag.simulate(recipe, "exponential", n_workers=problem.n_workers, steps=steps)
    return partial(ag.replay, trace, problem, stepsizes, evaluations=evaluations, threads=1)


def _time_classes() -> float:
    """Softmax with seven classes, over eight."""
    a = np.random.default_rng(0).normal(size=(1000, 100))
    problems = (ag.problems.Softmax(a, np.arange(1000) % n, n_workers=4, batch=128) for n in (7, 8))
    return np.divide(*time_best(*(_bind_replay("pure", item, [0.1], 2000) for item in problems)))


def _time_divergence() -> float:
    """Eight stepsizes of which one diverges, over eight stable ones."""
    a = np.random.default_rng(0).normal(size=(1000, 100))
    problem = ag.problems.LeastSquares(a, a.sum(axis=1), n_workers=4, batch=128)
    grids = ([*np.geomspace(0.001, 0.01, 7), last] for last in (10.0, 0.02))
    return np.divide(*time_best(*(_bind_replay("pure", problem, g, 2000, 40) for g in grids)))


def _time_momentum(part: str) -> float:
    """15,000 steps on sparse data, over 1,500."""
    problem = ag.problems.Logistic(*make_text(5000, 4000, 3), n_workers=2, batch=1)
    calls = (_bind_replay(f"pure+{part}", problem, [0.1], steps) for steps in (15_000, 1500))
    return np.divide(*time_best(*calls))


def _time_muon() -> float:
    """A step of a run with 3,000 steps, in which units die, over one of the first 300."""
    problem = ag.problems.Perceptron("digits", hidden=(24,), n_workers=10, batch=8, split="shared")
    calls = (_bind_replay("pure+muon", problem, [0.03], steps) for steps in (3000, 300))
    return np.divide(*time_best(*calls, rounds=2)) / 10


def _time_tuning() -> float:
    """A comparison that tunes the server's momentum for 5,000 jobs, over one without momentum."""
    problem = ag.problems.Logistic(*_load_text(), n_workers=10, batch=1, split="shared")
    run = partial(ag.compare, problem, "exponential", "pure", metric="loss", threads=1)
    momentum = {"tune_momentum": True, "momentum_forms": "server"}
    run(jobs=20, seeds=1, stepsizes=[0.1], evaluations=2, **momentum)  # compiles
    plain = partial(run, jobs=5000)
    return np.divide(*time_best(partial(plain, **momentum), plain, rounds=1))


def _time_smoothness(n_workers: int) -> float:
    """Seconds to find L."""
    data = _load_text()
    problems = [ag.problems.Logistic(*data, n_workers=n_workers, batch=1) for _ in range(3)]
    return time_best(lambda: problems.pop().smoothness)[0]


class Storm(ag.Estimator):
    """A user's estimator with two gradients per job."""

    n, sent, server_state = 2, ("previous",), ("g",)

    def compute(self, job):
        """Send the change of the gradient."""
        old = job.gradient(job.previous) if job.step else 0
        job.send(job.gradient(job.x) - 0.9 * old)

    def direction(self, server, total):
        """Add the changes to the estimate."""
        server.g = total + 0.9 * server.g
        server.previous = server.x
        return server.g


def _time_python(has_estimator: bool) -> float:
    """Seconds of a long comparison with an estimator, or else with a problem from functions."""
    problem = ag.problems.Tridiagonal(20, n_workers=4, noise=0.03)
    _bind_replay("pure", problem, [0.1], 1)()  # compiles the loop
    methods, until_time = ["sync", ("sync", Storm())], 2000
    if not has_estimator:
        methods, until_time, curvature = ["sync", "pure"], 600, np.linspace(0.01, 1, 20)
        problem = ag.Problem(
            gradient=lambda x, rng: curvature * x + 0.001 * rng.normal(size=20),
            loss=lambda x: curvature @ x**2 / 2, x0=np.ones(20), n_workers=10, smoothness=1,
        )  # fmt: skip
    run = partial(ag.compare, problem, "sqrt", methods, threads=1)
    run(until_time=10, seeds=2)
    return time_best(partial(run, until_time=until_time), rounds=1)[0]


WORKLOADS = {
    "classes": _time_classes,
    "divergence": _time_divergence,
    "nesterov": partial(_time_momentum, "nesterov:0.7"),
    "private-momentum": partial(_time_momentum, "private-momentum:0.7,nesterov=true"),
    "delayed-nesterov": partial(_time_momentum, "delayed-nesterov:0.7,every=2"),
    "muon": _time_muon,
    "tuning": _time_tuning,
    "smoothness": partial(_time_smoothness, 10),
    "functions": partial(_time_python, False),
    "estimator": partial(_time_python, True),
}


def print_workload(name: str) -> None:
    """Print the result of a workload."""
    with warnings.catch_warnings(action="ignore"):
        print(float(WORKLOADS[name]()))


def main() -> None:
    """Print one row per workload."""
    parser = make_parser("bench.slow_paths", WORKLOADS)
    parser.add_argument("--data", type=Path, help="folder with Banking77's train.csv")
    args = parser.parse_args()
    if args.data:
        os.environ[_DATA_VARIABLE] = str(args.data.resolve())
    print(f"Processor: {describe_processor()}")
    for name in args.only or WORKLOADS:
        here, there = (run_workload(root, parser.prog, name) for root in (ROOT, args.checkout))
        print(f"{name:18}{here:8.2f} here, {there:8.2f} in the other checkout", flush=True)


if __name__ == "__main__":
    main()
