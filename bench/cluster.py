"""Throughput of eight Ray workers, compared with a plain parameter server loop on Ray."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np

import asgrad as ag
from asgrad.training.workers.ray.connection import local_only

N_WORKERS, STEPSIZE = 8, 0.1


class ScaledSquaredNorm(ag.Problem):
    """The problem f(x) = ‖x‖²/4. Its gradient is so cheap that overhead dominates."""

    n_workers = N_WORKERS

    def __init__(self, dim: int):
        self.dim = dim

    def kernels(self):
        """Return kernels whose gradient writes directly to `out`, without an RNG or a copy."""

        def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
            np.multiply(x, 0.5, out=out)

        return super().kernels()._replace(gradient=gradient)

    def gradient(self, x, worker, draw=0, rng=None):
        """Return x/2."""
        return 0.5 * x

    def loss(self, x):
        """Return ‖x‖²/4."""
        return float(x @ x) / 4

    def full_gradient(self, x):
        """Return x/2."""
        return 0.5 * x


def measure_baseline(ray: Any, dim: int, steps: int) -> float:
    """Return the updates per second of a plain wait-update-resubmit loop, over its second half."""

    @ray.remote(num_cpus=1)
    class Worker:
        def gradient(self, x):
            return 0.5 * x

    workers = [Worker.remote() for _ in range(N_WORKERS)]
    x = np.ones(dim)
    ray.get([worker.gradient.remote(x) for worker in workers])
    pending = {worker.gradient.remote(x): worker for worker in workers}
    start = 0.0
    for step in range(steps):
        if step == steps // 2:  # the first half warms up the object store's memory
            start = time.perf_counter()
        done, _ = ray.wait(list(pending), num_returns=1)
        g = ray.get(done[0])
        worker = pending.pop(done[0])
        x = x - STEPSIZE * g
        pending[worker.gradient.remote(x)] = worker
    rate = steps / 2 / (time.perf_counter() - start)
    for worker in workers:
        ray.kill(worker)
    return rate


def measure_asgrad(dim: int, steps: int) -> float:
    """Return the updates per second of `train`, over its second half. `train` starts Ray."""
    run = ag.train(
        ScaledSquaredNorm(dim), ag.methods.Pure(), STEPSIZE, workers=ag.Ray(), steps=steps,
        x0=np.ones(dim), evaluate_every=1e9,
    )  # fmt: skip
    times = run.trace.step_times
    return steps / 2 / float(times[-1] - times[steps // 2])


def measure_pair(dim: int, steps: int) -> tuple[float, float]:
    """Return the updates per second of the baseline and of asgrad."""
    import ray

    with local_only(ray):
        ray.init(
            address="local", num_cpus=N_WORKERS, include_dashboard=False, log_to_driver=False,
            logging_level="error",
        )  # fmt: skip
    try:
        baseline = measure_baseline(ray, dim, steps)
    finally:
        ray.shutdown()
    return baseline, measure_asgrad(dim, steps)


def measure_traffic(dim: int = 10_000_000, steps: int = 16) -> dict[str, object]:
    """Measure the size of top-k gradients from Ray actors and simulate a 100 MB/s transfer."""
    recipe, payload_sizes, unpack = "pure+top-k:share=0.01", [], ag.encoders.TopK.unpack

    def unpack_and_count(self, payload, *args):
        payload_sizes.append(len(payload))
        return unpack(self, payload, *args)

    x0 = np.random.default_rng(0).normal(size=dim)
    with mock.patch.object(ag.encoders.TopK, "unpack", unpack_and_count):
        ag.train(
            ScaledSquaredNorm(dim), recipe, STEPSIZE, workers=ag.Ray(), steps=steps, x0=x0,
            evaluate_every=None,
        )  # fmt: skip
    mean_size, times = np.mean(payload_sizes), f"fixed+links:bandwidth=1e8,size={x0.nbytes}"
    jobs = (ag.simulate(name, times, n_workers=1, steps=1).jobs for name in (recipe, "pure"))
    compressed, uncompressed = (job.arrival_time[0] - job.finish_time[0] for job in jobs)
    return {
        "job": f"top-k 1% on Ray, d = {dim}: gradient size and transfer time at 100 MB/s",
        "asgrad": f"{mean_size / 1e6:.1f} MB, {compressed * 1e3:.0f} ms",
        "plain": f"{x0.nbytes / 1e6:.1f} MB, {uncompressed * 1e3:.0f} ms",
        "ratio": min(x0.nbytes / mean_size, uncompressed / compressed),
        "goal": 40.0,
    }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload. Speedups are medians over alternating pairs of runs."""
    import ray

    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
    yield measure_traffic()
    for dim, steps, n_pairs, goal in (
        (300, 3000, 9, 1.2),
        (100_000, 1000, 3, 2.2),
        (10_000_000, 160, 3, 2.1),
    ):
        baseline, asgrad_rates = np.array([measure_pair(dim, steps) for _ in range(n_pairs)]).T
        yield {
            "job": f"train on Ray, {N_WORKERS} workers, d = {dim}",
            "asgrad": f"{np.median(asgrad_rates):.0f} updates/s",
            "plain": f"{np.median(baseline):.0f} updates/s",
            "ratio": float(np.median(asgrad_rates / baseline)),
            "goal": goal,
        }
