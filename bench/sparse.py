"""Logistic regression at batch size 1 on wide, sparse data, against peers and another checkout.

Usage: ``python -m bench.sparse CHECKOUT [--only PART ...] [--scale FRACTION]``

The data are generated in the shapes of rcv1, news20 and criteo, with fewer rows for criteo. Times
are medians of three alternating rounds, except that a comparison or a compilation runs once. A time
per step is the difference between a long and a short call, so it excludes the setup.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from statistics import geometric_mean
from typing import Any
from unittest.mock import patch

import numpy as np
from scipy import sparse
from scipy.special import expit
from sklearn.linear_model import SGDClassifier

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.problems.sampling import _single_row
from bench.checkouts import ROOT, make_parser, run_workload
from bench.processor import describe_processor

SHAPES = {  # rows, columns, draws per row, spread of the rows' lengths
    "rcv1": (20_242, 47_236, 92, 0.6),
    "news20": (19_996, 1_355_191, 600, 0.6),
    "criteo": (200_000, 2**20, 42, 0.0),
}
EPOCHS = {"rcv1": 25, "news20": 4, "criteo": 4}
STEPSIZE, L2, ROUNDS, SHORT_EPOCHS = 0.1, 1e-6, 3, 5
Data = tuple[sparse.csr_matrix, np.ndarray]


@cache
def make_data(shape: str, scale: float) -> Data:
    """Return unit rows with Zipf columns and log-normal lengths, and noisy linear labels."""
    n_rows, n_columns, n_draws, spread = SHAPES[shape]
    rng, n_rows = np.random.default_rng(0), int(scale * n_rows)
    lengths = np.maximum(1, n_draws * rng.lognormal(-(spread**2) / 2, spread, n_rows)).astype(int)
    ranks = ((n_columns + 1.0) ** rng.random(lengths.sum())).astype(np.int32) - 1
    columns = rng.permutation(n_columns).astype(np.int32)[ranks]
    starts = np.r_[0, lengths.cumsum()].astype(np.int32)
    rows = sparse.csr_matrix((np.log(2.0 + ranks), columns, starts), shape=(n_rows, n_columns))
    rows.sum_duplicates()
    norms = np.sqrt(np.add.reduceat(rows.data**2, rows.indptr[:-1]))
    rows.data /= np.repeat(norms, np.diff(rows.indptr))
    scores = rows @ rng.standard_normal(n_columns)
    return rows, np.sign(4 * (scores - scores.mean()) + rng.logistic(size=n_rows))


def measure(
    calls: dict[Any, Any], clock: Callable[[], float] = time.perf_counter, rounds: int = ROUNDS
) -> tuple[dict[Any, float], dict[Any, Any]]:
    """Return the median seconds of each call, which omits compilation, and its last result."""
    seconds, results = {name: list[float]() for name in calls}, {}
    for _ in range(rounds):
        for name, call in calls.items():
            start = clock()
            results[name] = call()
            seconds[name].append(clock() - start)
    return {name: float(np.median(values)) for name, values in seconds.items()}, results


def print_table(title: str, columns: dict[str, dict[str, float]]) -> None:
    """Print a Markdown table of columns that map the names of the rows to values."""
    print(f"\n| {title} | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for name in next(iter(columns.values())):
        cells = (f"{float(f'{column[name]:.3g}'):,g}" for column in columns.values())
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def print_by_shape(title: str, compute: Callable[..., dict[str, float]], scale: float) -> None:
    """Print the results of `compute` for each shape, and their geometric mean."""
    columns = {shape: compute(shape, scale) for shape in SHAPES}
    rows = {name: [column[name] for column in columns.values()] for name in columns["rcv1"]}
    # On a busy machine, a difference of times can be negative.
    means = {name: geometric_mean(row) if min(row) > 0 else np.nan for name, row in rows.items()}
    print_table(title, columns | {"Geometric mean": means})


def make_numpy_replay(trace: ag.Trace, problem: ag.problems.Logistic) -> Callable[..., np.ndarray]:
    """Return a sparse NumPy replay of `pure`, for one stepsize or an array of them."""
    rows, targets, jobs = problem.features, problem.targets.tolist(), trace.jobs
    starts, indices, values = rows.indptr.tolist(), rows.indices.astype(np.intp), rows.data
    layout, key = problem.packed("float64").layout, stream_key(0, Purpose.GRADIENT)
    reads = [list[tuple[int, int]]() for _ in range(trace.n_steps)]
    for step, job in enumerate(trace.contributions.job):
        row = _single_row(layout, int(jobs.worker[job]), int(jobs.draw[job]), key)
        reads[jobs.read_step[job]].append((step, row))

    def replay(stepsizes: Any, x: np.ndarray) -> np.ndarray:
        waiting, product = {}, np.multiply.outer if x.ndim == 2 else np.multiply
        x[:] = 0
        for step, reading in enumerate(reads):
            for use, i in reading:
                columns, a = indices[starts[i] : starts[i + 1]], values[starts[i] : starts[i + 1]]
                waiting[use] = columns, a, targets[i] * expit(-targets[i] * (a @ x[columns]))
            columns, a, descent = waiting.pop(step)
            x[columns] += product(a, stepsizes * descent)
        return x

    return replay


def time_replay(shape: str, scale: float) -> dict[str, float]:
    """Return the speed of a replayed step over NumPy, after checking that the models agree."""
    problem = ag.problems.Logistic(*make_data(shape, scale), n_workers=10, batch=1)
    n_short, n_long = int(5000 * scale), int((50_000 if shape == "news20" else 300_000) * scale)
    traces = {
        n: ag.simulate("pure", "exponential", n_workers=10, steps=n) for n in (n_short, n_long)
    }
    _packed = problem.packed("float64")  # shared by all calls while it is referenced
    grid, loop = STEPSIZE * np.arange(1, 9), make_numpy_replay(traces[n_short], problem)
    calls: dict[Any, Any] = {
        (k, n): partial(ag.replay, trace, problem, grid[:k], evaluations=0, threads=1)
        for k in (1, 8)
        for n, trace in traces.items()
    }
    calls[1] = partial(loop, STEPSIZE, np.ones(problem.dim))
    calls[8] = partial(loop, grid, np.ones((problem.dim, 8)))
    seconds, results = measure(calls, time.process_time)
    for k in (1, 8):
        if not np.abs(results[k, n_short].models.squeeze() - results[k]).max() < 1e-9:
            raise SystemExit(f"The models of replay and NumPy differ on {shape}.")
    own = {k: (seconds[k, n_long] - seconds[k, n_short]) / (n_long - n_short) for k in (1, 8)}
    return {
        "One stepsize": seconds[1] / n_short / own[1],
        "Eight stepsizes, over eight loops": 8 * seconds[1] / n_short / own[8],
        "Eight stepsizes, over one vectorized loop": seconds[8] / n_short / own[8],
        "(NumPy's µs per step, one stepsize)": 1e6 * seconds[1] / n_short,
    }


def fit(data: Data, strength: float, epochs: int) -> np.ndarray:
    """Return the model of scikit-learn."""
    model = SGDClassifier(
        loss="log_loss", penalty="l2" if strength else None, alpha=strength, max_iter=epochs,
        tol=None, fit_intercept=False, learning_rate="constant", eta0=STEPSIZE, random_state=0,
    )  # fmt: skip
    return np.ravel(model.fit(*data).coef_)


def train(
    problem: Any, scheme: str, epochs: int, record: bool = False, every: float | None = None
) -> np.ndarray:
    """Return the model of real threads, with an evaluation `every` so many seconds."""
    workers, steps = ag.SharedMemory(scheme=scheme, record=record), epochs * problem.targets.size
    return ag.train(
        problem, "pure", STEPSIZE, workers=workers, steps=steps, evaluate_every=every
    ).model


def time_threads(shape: str, scale: float) -> dict[str, float]:
    """Return the wall-clock speed of a step over scikit-learn's with the same regularizer."""
    data, last, speeds, losses = make_data(shape, scale), EPOCHS[shape] + 1, {}, list[float]()
    for strength, suffix in ((0.0, ""), (L2, ", L2")):
        one, two = (
            ag.problems.Logistic(
                *data, n_workers=n, batch=1, regularizer="lazy-l2", regularization=strength
            )
            for n in (1, 2)
        )
        _packed = one.packed("float64"), two.packed("float64")
        own = {
            "One thread": partial(train, one, "hogwild"),
            "Two threads of `downpour`": partial(train, two, "downpour"),
            "Two threads of `hogwild`": partial(train, two, "hogwild"),
        }
        if not strength:
            own["One thread, recorded"] = partial(train, one, "hogwild", record=True)
        systems = own | {"peer": partial(fit, data, strength)}
        seconds, models = measure(
            {(name, n): partial(call, n) for name, call in systems.items() for n in (1, last)}
        )
        net = {name: seconds[name, last] - seconds[name, 1] for name in systems}
        speeds |= {name + suffix: net["peer"] / net[name] for name in own}
        losses += (one.loss(models[name, last]) / one.loss(models["peer", last]) for name in own)
    return dict(sorted(speeds.items())) | {
        "(scikit-learn's µs per step, L2)": 1e6 * net["peer"] / EPOCHS[shape] / data[1].size,
        "(Highest final loss, over scikit-learn's)": max(losses),
    }


def time_short_runs(shape: str, scale: float) -> dict[str, float]:
    """Return the wall-clock speed of one thread over scikit-learn, from the arrays to the model."""
    data = make_data(shape, scale)
    build = partial(ag.problems.Logistic, *data, n_workers=1, batch=1, reshuffle=True)
    own = {
        "Recorded and evaluated (default)": lambda: train(
            build(), "hogwild", SHORT_EPOCHS, record=True, every=1.0
        ),
        "Neither": lambda: train(build(), "hogwild", SHORT_EPOCHS),
    }
    seconds, _ = measure({**own, "peer": partial(fit, data, 0.0, SHORT_EPOCHS)})
    return {name: seconds["peer"] / seconds[name] for name in own}


def _time_comparison(scale: float) -> dict[str, Any]:
    problem = ag.problems.Logistic(*make_data("rcv1", scale), n_workers=10, batch=1)
    compare = partial(ag.compare, problem, "linear", ["sync", "pure"], progress=False, force=True)
    compare(until_time=20, stepsizes=[STEPSIZE], seeds=1, evaluations=2)  # loads the kernels
    epoch = problem.targets.size / sum(1 / i for i in range(1, 11))  # of pure
    start = time.process_time()
    result = compare(until_time=epoch)
    seconds = time.process_time() - start
    return {"Tuned comparison": seconds, "values": result.to_frame().to_csv()}


def _time_dense(scale: float) -> dict[str, float]:
    build = partial(ag.problems.Softmax, "digits", n_workers=1)
    batches, grid = build(batch=32, regularization=1e-3), STEPSIZE * np.arange(1, 9)
    trace = ag.simulate("pure", "fixed", n_workers=1, steps=int(5000 * scale))
    calls = {
        "Digits, replay with evaluations": partial(ag.replay, trace, batches, grid, threads=1),
        "Digits, `hogwild` at batch size 1": partial(
            train, build(batch=1), "hogwild", int(200 * scale), record=True
        ),
        "Digits, `downpour` at batch size 32": partial(
            train, batches, "downpour", max(1, int(10 * scale)), record=True
        ),
    }
    return measure(calls, time.process_time)[0]


def _time_compilation(scale: float) -> dict[str, float]:
    problem = ag.problems.Softmax("digits", n_workers=1, batch=1)
    call = partial(ag.train, problem, "hogwild", STEPSIZE, steps=10)
    return measure({"First `hogwild` run, with compilation": call}, time.process_time, 1)[0]


PEERS = {
    "replay": ("Speed of a replayed step over NumPy", time_replay),
    "threads": ("Speed of a step over `SGDClassifier`", time_threads),
    "short": (f"Speed of {SHORT_EPOCHS} epochs with setup, over `SGDClassifier`", time_short_runs),
}
WORKLOADS: dict[str, Callable[[float], dict[str, Any]]] = {
    "comparison": _time_comparison,
    "dense": _time_dense,
    "compilation": _time_compilation,
}


def print_workload(name: str) -> None:
    """Print the CPU seconds of "PART:SCALE" as JSON, with the asgrad that this process imports."""
    part, scale = name.split(":")
    print(json.dumps(WORKLOADS[part](float(scale))))


def print_checkouts(checkout: Path, parts: list[str], scale: float) -> None:
    """Print the CPU seconds of the `parts` here and in the other checkout."""
    here, other = dict[str, Any](), dict[str, Any]()
    is_equal = True
    for part in parts:
        run = partial(run_workload, module="bench.sparse", name=f"{part}:{scale}")
        is_cold = part == "compilation"
        with (
            tempfile.TemporaryDirectory() as folder,
            patch.dict(os.environ, {"NUMBA_CACHE_DIR": folder} if is_cold else {}),
            ThreadPoolExecutor(2 if is_cold else 1) as pool,
        ):
            for times, new in zip((here, other), pool.map(run, (ROOT, checkout)), strict=True):
                times.update(new)
        is_equal &= here.pop("values", None) == other.pop("values", None)
    speed = {name: other[name] / here[name] for name in here}
    print_table("CPU seconds", {"This checkout": here, "Other checkout": other, "Speed-up": speed})
    if not is_equal:
        raise SystemExit("The results of the two comparisons differ.")


def main() -> None:
    """Run the selected parts."""
    parser = make_parser("bench.sparse", [*PEERS, *WORKLOADS])
    parser.add_argument("--scale", type=float, default=1.0, help="factor on the rows and steps")
    args = parser.parse_args()
    parts = args.only or [*PEERS, *WORKLOADS]
    print(f"Processor: {describe_processor()}")
    for shape in SHAPES:
        rows, labels = make_data(shape, args.scale)
        print(f"Like {shape}: {rows.shape}, {rows.nnz / labels.size:.0f} nonzeros per row")
    for part in parts:
        if part in PEERS:
            print_by_shape(*PEERS[part], args.scale)
    if compared := [part for part in parts if part in WORKLOADS]:
        print_checkouts(args.checkout, compared, args.scale)


if __name__ == "__main__":
    main()
