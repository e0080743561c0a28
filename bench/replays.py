"""Cost of replay with view distances, gradient tables, buffers and large models.

The ratios of this suite are relative costs, so lower is better.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np

import asgrad as ag
from asgrad.engine.replay import prepare

DIM, N_WORKERS, N_GRADIENTS, N_LANES = 1729, 1000, 12_000, 10
LARGE_DIM, LARGE_JOBS = 100_000, (40, 240)
VIEW_RECIPES = ("pure", "pure+sign:feedback=true", "pure+heavy-ball", "ringleader", "ace")
TABLE_RECIPES = {
    "FedBuff": ("fedbuff", 1.3),
    "ACE": ("ace", 2.0),
    "Ringleader": ("ringleader", 2.0),
}


def make_timer(
    recipe: str, problem: ag.Problem, stepsizes: np.ndarray, jobs: int
) -> Callable[[], float]:
    """Return a function that replays a trace and returns the CPU seconds per gradient and lane."""
    times = ag.times.HalfNormal()
    trace = ag.simulate(recipe, times, n_workers=problem.n_workers, jobs=jobs)
    prepared = prepare(trace, problem, 1)
    n_gradients = int(prepared.plan.computes.sum())

    def time_replay() -> float:
        start = time.thread_time()
        ag.replay(trace, problem, stepsizes, threads=1, prepared=prepared)
        return (time.thread_time() - start) / (n_gradients * stepsizes.size)

    return time_replay


def time_alternating(timers: list[Callable[[], float]], n_repeats: int = 4) -> list[float]:
    """Call the timers in alternation `n_repeats` times and return the minimum of each."""
    durations = [[timer() for timer in timers] for _ in range(n_repeats)]
    return [min(times) for times in zip(*durations, strict=True)]


def measure_bandwidth() -> float:
    """Return the memory bandwidth of a = b + c in bytes per second, counting a read of a."""
    a, b, c = (np.ones(20_000_000) for _ in range(3))
    durations = []
    for _ in range(5):
        start = time.thread_time()
        np.add(b, c, out=a)
        durations.append(time.thread_time() - start)
    return 4 * a.nbytes / min(durations)


def measure_tables() -> Iterator[dict[str, object]]:
    """Yield the cost per gradient of buffered and table methods relative to `pure`."""
    for name, problem in {
        f"quadratic, d = {DIM}": ag.problems.Tridiagonal(DIM, n_workers=N_WORKERS, noise=0.01),
        "softmax on digits": ag.problems.Softmax("digits", n_workers=N_WORKERS, batch=1),
    }.items():
        stepsizes = 0.05 * 0.9 ** np.arange(N_LANES)
        recipes = ["pure", *(recipe for recipe, _ in TABLE_RECIPES.values())]
        timers = [make_timer(recipe, problem, stepsizes, N_GRADIENTS) for recipe in recipes]
        pure, *others = time_alternating(timers)
        for (label, (_, goal)), seconds in zip(TABLE_RECIPES.items(), others, strict=True):
            yield {
                "job": f"replay {label}, {name}, n = {N_WORKERS}, {N_LANES} lanes",
                "asgrad": f"{seconds * 1e9:.0f} ns per gradient (goal {goal:g}× Pure or less)",
                "plain": f"{pure * 1e9:.0f} ns (Pure)",
                "ratio": seconds / pure,
                "goal": None,
            }


def measure_large_model() -> Iterator[dict[str, object]]:
    """Yield the cost per step, lane and coordinate of a large model, excluding first-touch costs.

    The baseline is the minimum memory traffic of a gradient and an update: seven float64 values.
    """
    problem = ag.problems.Tridiagonal(LARGE_DIM, n_workers=10, noise=0.01)
    floor = 7 * 8 / measure_bandwidth()
    for n_lanes in (1, 8, 32):
        stepsizes = 0.05 * 0.9 ** np.arange(n_lanes)
        short, long = time_alternating(
            [make_timer("pure", problem, stepsizes, jobs) for jobs in LARGE_JOBS], 3
        )
        marginal = (long * LARGE_JOBS[1] - short * LARGE_JOBS[0]) / (LARGE_JOBS[1] - LARGE_JOBS[0])
        yield {
            "job": f"replay Pure, quadratic, d = {LARGE_DIM}, n = 10, {n_lanes} lanes",
            "asgrad": f"{marginal / LARGE_DIM * 1e9:.2f} ns per step, lane and coordinate",
            "plain": f"{floor * 1e9:.2f} ns (memory bound)",
            "ratio": marginal / LARGE_DIM / floor,
            "goal": None,
        }


def measure_views() -> Iterator[dict[str, object]]:
    """Yield the overhead of ``views=True``, which measures view distances during replay."""
    for name, problem in {
        "logistic, d = 30, batch 1": ag.problems.Logistic("breast-cancer", n_workers=8, batch=1),
        "softmax, d = 640, batch 1": ag.problems.Softmax("digits", n_workers=8, batch=1),
        "softmax, d = 640, batch 32": ag.problems.Softmax("digits", n_workers=8, batch=32),
        "quadratic, d = 1729": ag.problems.Tridiagonal(1729, n_workers=8, noise=0.01),
    }.items():
        for recipe in VIEW_RECIPES:
            n_steps = N_GRADIENTS // (4 if recipe == "ringleader" else 1)
            trace = ag.simulate(recipe, "linear", n_workers=8, steps=n_steps)
            prepared = prepare(trace, problem, 0)

            def time_step(
                with_views: bool, trace=trace, problem=problem, prepared=prepared
            ) -> float:
                start = time.thread_time()
                ag.replay(trace, problem, 0.01, threads=1, prepared=prepared, views=with_views)
                return (time.thread_time() - start) / trace.n_steps

            pairs = np.array([(time_step(False), time_step(True)) for _ in range(30)])
            baseline, measured = np.median(pairs, axis=0)
            yield {
                "job": f"replay {recipe}, {name}, views=True",
                "asgrad": f"{measured * 1e9:.0f} ns per step",
                "plain": f"{baseline * 1e9:.0f} ns (views=False)",
                "ratio": float(np.median(pairs[:, 1] / pairs[:, 0])),
                "goal": 1.15,
            }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload, measured in CPU time."""
    yield from measure_views()
    yield from measure_tables()
    yield from measure_large_model()
