"""Simulation and replay of each kind of problem, against hand-written NumPy event loops.

Usage: ``python -m bench.peers.event_loops [TEXT ...]`` runs the rows whose names contain a text.

Times are the least of three interleaved CPU times on one thread, without evaluations. `compare`
mostly replays one or two stepsizes at a time; the loop computes them as columns of a matrix. It
does the same kind and amount of work, but draws its own job times and batches in advance.

Dense tables also run with 16 stepsizes. Those with a quarter of zeros do not get the dense kernels.
"""

from __future__ import annotations

import heapq
import sys
from functools import partial
from itertools import cycle

import numpy as np
from scipy.special import expit, softmax
from threadpoolctl import threadpool_limits

import asgrad as ag
from bench.processor import describe_processor
from bench.slow_paths import make_text, time_best

RNG, N_WORKERS, STEPSIZE = np.random.default_rng(0), 10, 1e-3
SHARED = {"n_workers": N_WORKERS, "split": "shared"}


class Damped(ag.Method):
    """A user's method, which divides each gradient by one plus its delay."""

    def start(self, server):
        """Give every worker a job."""
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        """Take a step, and give the worker its next job."""
        server.apply(weight=1 / (1 + server.step - read_step))
        server.take_step()
        server.assign(worker)


class Saga(ag.Estimator):
    """SAGA over workers. With one gradient and one step per job, it is the worst case."""

    default_method = "pure"
    server_state = ("table", "mean")

    def shapes(self, dim, n_workers):
        """Return the shape of the table."""
        return {"table": (n_workers, dim)}

    def compute(self, job):
        """Send one gradient."""
        job.send(job.gradient(job.x))

    def receive(self, server, message, job):
        """Replace the worker's row of the table, and return SAGA's estimate."""
        change = message - server.table[job.worker]
        estimate = change + server.mean
        server.table[job.worker] = message
        server.mean += change / server.n_workers
        return estimate


def run_event_loop(gradient, make_rule, shape, n_jobs):
    """Run asynchronous SGD; rule(x, model read, worker, delay) returns the next model."""
    seconds = RNG.exponential(size=n_jobs + N_WORKERS).tolist()
    x = np.zeros(shape)
    rule = make_rule(gradient, shape)
    queue = sorted((seconds.pop(), worker, 0, x) for worker in range(N_WORKERS))
    for step in range(n_jobs):
        now, worker, read_step, read = queue[0]
        x = rule(x, read, worker, step - read_step)
        heapq.heapreplace(queue, (now + seconds[step], worker, step + 1, x))


def _make_sgd(gradient, shape):
    return lambda x, read, worker, delay: x - STEPSIZE * gradient(read)


def _make_damped(gradient, shape):
    return lambda x, read, worker, delay: x - STEPSIZE / (1 + delay) * gradient(read)


def _make_nesterov(gradient, shape, beta=0.7):
    m = np.zeros(shape)

    def rule(x, read, worker, delay):
        g = gradient(read)
        np.add(np.multiply(m, beta, out=m), g, out=m)
        return x - STEPSIZE * (g + beta * m)

    return rule


def _make_saga(gradient, shape):
    table, mean = np.zeros((N_WORKERS, *shape)), np.zeros(shape)

    def rule(x, read, worker, delay):
        g = gradient(read)
        change = g - table[worker]
        x = x - STEPSIZE * (change + mean)
        table[worker] = g
        np.add(mean, change / N_WORKERS, out=mean)
        return x

    return rule


def _make_scaffold(gradient, shape):
    controls, c = np.zeros((N_WORKERS, *shape)), np.zeros(shape)

    def rule(x, read, worker, delay):
        y, correction = read, c - controls[worker]
        for _ in range(10):
            y = y - 0.01 * (gradient(y) + correction)
        change = (read - y) / 0.1 - c
        controls[worker] += change
        np.add(c, change / N_WORKERS, out=c)
        return x - STEPSIZE * (read - y)

    return rule


def _make_top_k(gradient, shape):
    errors, k = np.zeros((N_WORKERS, *shape)), shape[0] // 100

    def rule(x, read, worker, delay):
        error = errors[worker]
        error += gradient(read)
        kept, x = np.argpartition(-np.abs(error), k)[:k], x.copy()
        x[kept] -= STEPSIZE * error[kept]
        error[kept] = 0
        return x

    return rule


def _make_quadratic(dim):
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, dim), n_workers=N_WORKERS, noise=0.1)
    matrix, b = RNG.normal(size=(dim, dim)) / dim, RNG.normal(size=dim)
    return problem, lambda x: ((matrix @ x).T - b + 0.1 * RNG.standard_normal(dim)).T


def _make_in_python():
    def gradient(x, rng=RNG):
        return x + 0.1 * rng.standard_normal(20)

    functions = {"gradient": gradient, "loss": lambda x: x @ x / 2}
    problem = ag.Problem(**functions, x0=np.ones(20), n_workers=N_WORKERS)
    return problem, lambda x: gradient(x.T).T


def _make_dense(n_rows, dim, batch, zeros=0.0):
    a, y = RNG.normal(size=(n_rows, dim)), RNG.choice([-1.0, 1.0], n_rows)
    a[RNG.random(a.shape) < zeros] = 0
    problem = ag.problems.Logistic(a, y, batch=batch, **SHARED)
    signed, batches = -y[:, None] * a, cycle(RNG.integers(n_rows, size=(5000, batch or 1)))

    def gradient(x):
        rows = signed[next(batches)] if batch else signed
        return rows.T @ expit(rows @ x) / len(rows)

    return problem, gradient


def _make_classes(n_classes, n_rows=2000, dim=100, batch=128):
    a, y = RNG.normal(size=(n_rows, dim)), np.arange(n_rows) % n_classes
    problem = ag.problems.Softmax(a, y, batch=batch, **SHARED)
    batches, positions = cycle(RNG.integers(n_rows, size=(5000, batch))), np.arange(batch)

    def gradient(x):
        samples = next(batches)
        rows = a[samples]
        errors = softmax((rows @ x.reshape(dim, -1)).reshape(batch, -1, n_classes), axis=2)
        errors[positions, :, y[samples]] -= 1
        return (rows.T @ errors.reshape(batch, -1) / batch).reshape(x.shape)

    return problem, gradient


def _make_text(dim, n_words):
    a, y = make_text(2100, dim, n_words)
    problem = ag.problems.Logistic(a, y, batch=1, **SHARED)
    samples = cycle(RNG.integers(y.size, size=200_000).tolist())
    rows = list(
        zip(*(np.split(v, a.indptr[1:-1]) for v in (a.indices, a.data)), y.tolist(), strict=True)
    )

    def gradient(x):
        (columns, values, label), g = rows[next(samples)], np.zeros(dim)
        g[columns] = (expit(values @ x[columns]) - label) * values
        return g

    return problem, gradient


_TABLE, _TEXT = partial(_make_dense, 2000, 100, 8), partial(_make_text, 4000, 10)
ROWS = {  # the problem, the recipe, the loop's rule, and the number of jobs
    "Quadratic, 100": (partial(_make_quadratic, 100), "pure", _make_sgd, 5000),
    "Quadratic, 300": (partial(_make_quadratic, 300), "pure", _make_sgd, 2000),
    "Quadratic, 1000": (partial(_make_quadratic, 1000), "pure", _make_sgd, 300),
    "Dense, 100 features, batch 32": (partial(_make_dense, 2000, 100, 32), "pure", _make_sgd, 5000),
    "Dense, 1000 features, batch 64": (
        partial(_make_dense, 2000, 1000, 64),
        "pure",
        _make_sgd,
        800,
    ),
    "Dense, 100 features, full": (partial(_make_dense, 1000, 100, None), "pure", _make_sgd, 800),
    "Dense, 1000 features, full": (partial(_make_dense, 1000, 1000, None), "pure", _make_sgd, 100),
    "Dense, 100 classes, batch 128": (partial(_make_classes, 100), "pure", _make_sgd, 100),
    "Dense, 25% zeros, full": (partial(_make_dense, 1000, 100, None, 0.25), "pure", _make_sgd, 400),
    "Dense, 1000 features, 25% zeros": (
        partial(_make_dense, 1000, 1000, None, 0.25),
        "pure",
        _make_sgd,
        100,
    ),
    "Sparse, top-k": (_TEXT, "pure+top-k:feedback=true", _make_top_k, 3000),
    "Sparse, momentum": (_TEXT, "pure+nesterov:0.7", _make_nesterov, 10_000),
    "Method in Python": (_TABLE, Damped(), _make_damped, 5000),
    "Problem in Python": (_make_in_python, "pure", _make_sgd, 3000),
    "SAGA": (_TABLE, Saga(), _make_saga, 1500),
    "SCAFFOLD": (_TABLE, "pure+scaffold", _make_scaffold, 300),
}


def _replay(
    recipe: ag.methods.recipes.AnyRecipe, problem: ag.Problem, n_lanes: int, n_jobs: int
) -> None:
    trace = ag.simulate(recipe, "exponential", n_workers=N_WORKERS, jobs=n_jobs)
    ag.replay(trace, problem, STEPSIZE * np.linspace(1, 2, n_lanes), evaluations=0, threads=1)


def _print_row(name: str) -> None:
    make, recipe, rule, n_jobs = ROWS[name]
    problem, gradient = make()
    _packed = problem._packed_for_runs("float64")  # keeps it cached between the replays
    for n_lanes in (1, 2, 16) if name.startswith("Dense") else (1, 2):
        shape = (problem.dim, n_lanes) if n_lanes > 1 else (problem.dim,)
        is_serial = make is _TEXT  # these loops take one stepsize at a time
        loop = partial(run_event_loop, gradient, rule, shape[:1] if is_serial else shape, n_jobs)
        own, peer = time_best(partial(_replay, recipe, problem, n_lanes, n_jobs), loop) / n_jobs
        peer *= n_lanes if is_serial else 1
        print(
            f"{name:32}{n_lanes:9}{1e6 * own:12.1f}{1e6 * peer:12.1f}{peer / own:8.2f}", flush=True
        )


def main() -> None:
    """Print the time per job, and asgrad's speed over NumPy's."""
    print(f"Processor: {describe_processor()}")
    print(f"{'':32}Stepsizes  asgrad, µs   NumPy, µs   Speed")
    with threadpool_limits(1):
        for name in ROWS:
            if any(text in name for text in sys.argv[1:] or [""]):
                _print_row(name)


if __name__ == "__main__":
    main()
