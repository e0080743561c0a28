"""Sweeps: the speedup of two Ray workers over one core, and asgrad's overhead per point.

python -m bench.sweep [--scale 0.02]

The Ray time is given with and without starting and stopping the local instance. Both include the
imports in its workers. The points of the overhead row compute almost nothing, so their time is that
of planning, tuning and saving.
"""

from __future__ import annotations

import argparse
import math
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib.util import find_spec

import asgrad as ag
from asgrad.training.workers.ray.connection import connect, import_ray

METHODS = ["sync", "pure", "ringmaster"]
SERIAL_SECONDS = 63.0  # a trial sets the simulated time so that one core needs about this long


@contextmanager
def on_cores(count: int) -> Iterator[None]:
    """Restrict the threads and processes that start in the block to `count` cores, on Linux."""
    if not hasattr(os, "sched_setaffinity"):
        yield
        return
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(before)[:count])
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def time_sweep(until_time: float, **options: object) -> tuple[float, ag.Sweep]:
    """Return the seconds and the result of a sweep over the workers of softmax regression."""

    def problem(workers: int) -> ag.Problem:
        return ag.problems.Softmax("digits", n_workers=workers, split="shuffled", batch=64)

    start = time.perf_counter()
    sweep = ag.sweep(
        problem, "linear", METHODS, vary={"workers": [2, 4, 8, 16]}, until_time=until_time,
        seeds=2, protocol="grid", evaluations=20, progress=False, **options,
    )  # fmt: skip
    return time.perf_counter() - start, sweep


def measure_ray(scale: float) -> Iterator[dict[str, object]]:
    """Time the same sweep on one core and on two one-core Ray workers."""
    with on_cores(1):
        time_sweep(10, threads=1)  # loads the kernels
        fixed, trial = (time_sweep(limit, threads=1)[0] for limit in (10, 400))
        until_time = math.ceil(400 * scale * SERIAL_SECONDS / max(trial - fixed, 0.1))
        serial, expected = time_sweep(until_time, threads=1)
    start = time.perf_counter()
    with on_cores(2), closing(connect(import_ray(), "local", 2)):
        parallel, result = time_sweep(until_time, on="ray")
    total = time.perf_counter() - start
    assert result.to_csv() == expected.to_csv()
    for ray, seconds in (("Ray is running", parallel), ("with the start of Ray", total)):
        yield {
            "job": f"sweep of 4 points, 3 methods, 2 seeds, {until_time} simulated s; {ray}",
            "asgrad": f"{seconds:.1f} s on two Ray workers",
            "plain": f"{serial:.1f} s on one core",
            "ratio": serial / seconds,
            "goal": 1.7,
        }


def seconds_per_point(n_points: int) -> float:
    """Return the time per point of a saved sweep with `n_points` trivial points."""
    with tempfile.TemporaryDirectory() as folder:
        ends = []  # the report follows the last call, and is a cost per sweep
        start = time.perf_counter()
        ag.sweep(
            lambda noise: ag.problems.Tridiagonal(4, n_workers=2, noise=noise), "linear", "pure",
            vary={"noise": [1e-6 * (i + 1) for i in range(n_points)]}, steps=10, seeds=1,
            protocol="grid", stepsizes=[0.1, 0.5], target=0.2, out=f"{folder}/run", force=True,
            progress=lambda _: ends.append(time.perf_counter()),
        )  # fmt: skip
    return (ends[-1] - start) / n_points


def run(path: str | None = None, scale: float = 1.0) -> Iterator[dict[str, object]]:
    """Yield the measurements. A `scale` below 1 shrinks them for a smoke test."""
    seconds_per_point(2)  # loads the kernels
    n_points = max(10, round(1000 * scale))
    few, many = seconds_per_point(10), seconds_per_point(n_points)
    yield {
        "job": "overhead per point of a saved sweep, without the final report",
        "asgrad": f"{1e3 * many:.1f} ms at {n_points:,} points",
        "plain": f"{1e3 * few:.1f} ms at 10 points",
        "ratio": few / many,
        "goal": 1.0,
    }
    if find_spec("ray"):
        yield from measure_ray(scale)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.sweep")
    parser.add_argument("--scale", type=float, default=1.0, help="fraction of the full size")
    for row in run(scale=parser.parse_args().scale):
        print(row, flush=True)
