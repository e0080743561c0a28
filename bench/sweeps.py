"""The time of a whole sweep on threads, in processes and on Ray.

Usage: python -m bench.sweeps [--work quadratic,digits,python] [--against CHECKOUT] [PLACE ...]

A place is `on`, optionally followed by ":THREADS" and ":saved", as in processes:2:saved. Each sweep
has eight points and five tuned methods, one of them in Python. Times include the start of the
processes or of Ray, but not the caller's loading of kernels. The caller's CPU time is the part that
more cores cannot shorten. All places must give the same results. Use an idle machine.

With --against, each sweep also runs with the asgrad of another checkout, and the command fails if
this one is over 10% slower.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import asgrad as ag
from bench.processor import describe_processor


class Damped(ag.Method):
    """The method of the README."""

    def start(self, server: Any) -> None:
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server: Any, worker: int, read_step: int) -> None:
        server.apply(weight=1 / (1 + server.step - read_step))
        server.take_step()
        server.assign(worker)


def make_quadratic(workers: int) -> ag.Problem:
    """Return a problem whose runs are almost free."""
    return ag.problems.Tridiagonal(30, n_workers=workers, noise=0.01)


def make_digits(workers: int) -> ag.Problem:
    """Return a problem whose compiled evaluations take about half of the time."""
    options = {"split": "shared", "batch": 4, "regularization": 0.01}
    return ag.problems.Softmax("digits", n_workers=workers, **options)


def make_python(workers: int) -> ag.Problem:
    """Return a noisy quadratic whose gradient is a Python function."""
    scale = np.linspace(0.1, 1, 20)
    return ag.Problem(
        gradient=lambda x, rng: scale * x + 0.05 * rng.normal(size=20),
        loss=lambda x: scale @ x**2 / 2,
        x0=np.ones(20),
        n_workers=workers,
        smoothness=1,
    )


WORK = {
    "quadratic": (make_quadratic, {"until_time": 200}),
    "digits": (make_digits, {"until_time": 400, "metric": "loss", "target": 0.9}),
    "python": (make_python, {"until_time": 40, "metric": "loss", "target": 0.5}),
}
METHODS = ["sync", "m-sync", "pure", "ringmaster", Damped()]
VARY = {"workers": [2, 3, 4, 6], "times": ["linear", "exponential"]}
_TOLERANCE = 1.1


def load_kernels(work: str) -> None:
    """Compile or load the kernels of a sweep."""
    problem, options = WORK[work]
    for times in VARY["times"]:
        ag.compare(problem(2), times, METHODS, stepsizes=[0.1], seeds=1, **options)


def measure(work: str, place: str, workers: list[int]) -> tuple[float, str]:
    """Print the times of one sweep; return its wall-clock seconds and its results."""
    on, *rest = place.split(":")
    problem, options = WORK[work]
    threads = next((int(word) for word in rest if word.isdigit()), None)
    with tempfile.TemporaryDirectory() as folder:
        out = f"{folder}/sweep" if "saved" in rest else None
        options = options | {"on": on, "threads": threads, "out": out, "progress": False}
        wall, own, children = time.perf_counter(), time.process_time(), _time_children()
        result = ag.sweep(problem, methods=METHODS, vary=VARY | {"workers": workers}, **options)
        wall, own = time.perf_counter() - wall, time.process_time() - own
        share = "" if on == "ray" else f", {own / (own + _time_children() - children):.1%} of all"
        print(f"{work:10} {place:18} {wall:6.1f} s; the caller: {own:.1f} CPU-s{share}", flush=True)
        return wall, result.to_frame().to_csv()


def measure_checkout(root: Path, work: str, place: str, workers: list[int]) -> tuple[float, str]:
    """Return the result of `measure` in a new process, with the asgrad of the checkout `root`."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.json")
        code = (
            f"from bench.sweeps import *; print(ag.__file__); load_kernels({work!r}); "
            f"Path({str(path)!r}).write_text(json.dumps(measure({work!r}, {place!r}, {workers})))"
        )
        environment = os.environ | {"PYTHONPATH": str(root.resolve() / "src")}
        subprocess.run([sys.executable, "-c", code], env=environment, check=True)
        wall, results = json.loads(path.read_text())
    return wall, results


def compare_checkouts(other: Path, work: str, place: str, workers: list[int]) -> float:
    """Print and return the time of this checkout relative to the `other`."""
    roots = other, Path(__file__).parents[1]
    before, now = (measure_checkout(root, work, place, workers) for root in roots)
    results = "equal" if before[1] == now[1] else "different"
    print(f"{work:10} {place:18} {now[0] / before[0]:6.2f} times as long, with {results} results")
    return now[0] / before[0]


def _time_children() -> float:
    return sum(os.times()[2:4])


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("places", nargs="*", default=["threads:1", "threads:2", "processes:2"])
    parser.add_argument("--work", default=",".join(WORK))
    parser.add_argument("--workers", default=",".join(map(str, VARY["workers"])))
    parser.add_argument("--against", type=Path, metavar="CHECKOUT")
    arguments = parser.parse_args()
    works, workers = arguments.work.split(","), [int(n) for n in arguments.workers.split(",")]
    print(describe_processor(), flush=True)
    if other := arguments.against:
        if not (other / "src" / "asgrad").is_dir():
            raise SystemExit(f"{other} is no checkout of asgrad.")
        ratios = [compare_checkouts(other, w, p, workers) for w in works for p in arguments.places]
        raise SystemExit("This checkout is over 10% slower." if max(ratios) > _TOLERANCE else 0)
    for work in works:
        load_kernels(work)
        if len({measure(work, place, workers)[1] for place in arguments.places}) > 1:
            raise SystemExit(f"{work}: the places give different results.")


if __name__ == "__main__":
    main()
