"""Measure what a user's modules cost in other processes, here and in another checkout.

Usage: ``python -m bench.ray_modules CHECKOUT``, on Linux. "train" and "compare" give the growth of
a Ray worker's peak memory, shared pages included, per byte of a module's 400 MB of arrays. "sweep"
gives the CPU seconds of a sweep of a module's problem and method, in the caller and two processes.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any

import asgrad as ag
from asgrad.training.workers.ray.connection import connect, import_ray
from bench.checkouts import ROOT, make_parser, run_workload

_MODULE = "bench.ray_modules"
_WORKLOADS = ("train", "compare", "sweep")
_N_BYTES = 400_000_000
_OPTIONS: dict[str, Any] = {"stepsizes": [0.1], "metric": "loss", "protocol": "grid"}
_STUDY = """
import os
from pathlib import Path
import numpy as np
import asgrad as ag

ARRAYS = [np.ones({n_bytes} // 80) for _ in range(10)]

class Bowl(ag.Problem):
    dim, n_workers, smoothness, evaluates_gradient, x0 = 4, 8, 1.0, False, np.ones(4)

    def gradient(self, x, worker, draw, rng):
        return x + 0.1 * rng.normal(size=4)

    def loss(self, x):
        return float(x @ x) / 2

class Recording(Bowl):
    n_workers = 1

    def gradient(self, x, worker, draw, rng):
        scale = np.mean([array.mean() for array in ARRAYS])  # it reads every page
        if os.getpid() != {caller}:
            peak = Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]
            Path({path!r}).write_text(peak)
        return scale * x

class Damped(ag.methods.Pure):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale=1 / (1 + server.step - read_step))
"""


def _import_study(folder: str, n_bytes: int) -> Any:
    source = _STUDY.format(n_bytes=n_bytes, caller=os.getpid(), path=f"{folder}/peak")
    Path(folder, f"study{n_bytes}.py").write_text(source)
    sys.path_importer_cache.pop(folder, None)
    return import_module(f"study{n_bytes}")


def _measure_peak(name: str, folder: str, n_bytes: int) -> int:
    """Return the peak bytes of a new Ray worker that runs a module with `n_bytes` of arrays."""
    problem = _import_study(folder, n_bytes).Recording()
    with closing(connect(import_ray(), "local", 1)):
        if name == "train":
            ag.train(problem, "sync", 0.1, workers=ag.Ray(wait_timeout=600), steps=3)
        else:
            ag.compare(problem, "fixed", "sync", steps=3, seeds=1, threads=1, on="ray", **_OPTIONS)
    return 1024 * int(Path(folder, "peak").read_text())


def _time_sweep(folder: str) -> float:
    study, start = _import_study(folder, 80), sum(os.times()[:4])
    ag.sweep(
        study.Bowl(), "exponential", ["sync", study.Damped()], vary={"seed": range(12)}, seeds=2,
        until_time=100, on="processes", threads=2, progress=False, **_OPTIONS,
    )  # fmt: skip
    return sum(os.times()[:4]) - start


def print_workload(name: str) -> None:
    """Print the measurement `name` as JSON."""
    with tempfile.TemporaryDirectory() as folder:
        sys.path.insert(0, folder)
        if name == "sweep":
            value = _time_sweep(folder)
        else:
            small, large = (_measure_peak(name, folder, n_bytes) for n_bytes in (80, _N_BYTES))
            value = (large - small) / _N_BYTES
    print(json.dumps({"value": value}))


def main() -> None:
    """Print each measurement for both checkouts."""
    arguments = make_parser(_MODULE, _WORKLOADS).parse_args()
    for name in arguments.only or _WORKLOADS:
        roots = ROOT, arguments.checkout
        here, other = (run_workload(root, _MODULE, name)["value"] for root in roots)
        print(f"{name}: {here:.2f} here, {other:.2f} in {arguments.checkout}")


if __name__ == "__main__":
    main()
