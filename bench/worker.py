"""Worker-side costs: local steps and gradient compression."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np

import asgrad as ag
from asgrad.kernels.vectors import scale_columns
from asgrad.methods.parts.encoders.base import feedback_mode
from asgrad.methods.parts.encoders.error_feedback import encode_job
from asgrad.training.workers.computation import Computation

N_LOCAL, DIM = 10, 1_000_000


def time_best(function: Callable[[], object], n_repeats: int) -> float:
    """Return the minimum wall-clock seconds of `n_repeats` calls of `function`."""
    durations = []
    for _ in range(n_repeats):
        start = time.perf_counter()
        function()
        durations.append(time.perf_counter() - start)
    return min(durations)


def measure_local_steps(name: str, problem: ag.Problem) -> dict[str, object]:
    """Compare one job of ten local steps with ten single-gradient jobs on a worker."""
    work = ag.work.LocalSteps(N_LOCAL, 0.01)
    compute = Computation(problem, "float64", 0, 0, None, work)
    x, out = np.zeros((problem.dim, 1)), np.empty((problem.dim, 1))

    def compute_separately() -> None:
        for draw in range(N_LOCAL):
            compute(x, draw, out)

    variants = lambda: compute(x, 0, out, N_LOCAL), compute_separately
    local, separate = np.min(
        [[time_best(variant, 10) for variant in variants] for _ in range(20)], axis=0
    )
    return {
        "job": f"{N_LOCAL} local steps against {N_LOCAL} separate gradients, {name}",
        "asgrad": f"{local * 1e6:.0f} µs",
        "plain": f"{separate * 1e6:.0f} µs",
        "ratio": separate / local,
        "goal": 0.91,
    }


def measure_local_steps_replay(problem: ag.Problem) -> dict[str, object]:
    """Compare replays with ten local steps and with ten separate gradients per update."""
    durations = []
    for recipe in ("pure+local-steps:n=10,stepsize=0.01", "rennala:batch=10"):
        n = problem.n_workers
        trace = ag.simulate(recipe, "linear", n_workers=n, steps=500)
        durations.append(time_best(lambda t=trace: ag.replay(t, problem, 0.1, evaluations=0), 4))
    local, separate = durations
    return {
        "job": f"replay 500 updates, {N_LOCAL} local steps against {N_LOCAL} gradients, digits",
        "asgrad": f"{local * 1e3:.0f} ms",
        "plain": f"{separate * 1e3:.0f} ms",
        "ratio": separate / local,
        "goal": 0.91,
    }


def measure_compression(encoder: ag.encoders.Encoder, dim: int, goal: int) -> dict[str, object]:
    """Measure the time to encode a gradient, in units of one in-place pass ``x *= c``."""
    g = np.random.default_rng(0).normal(size=(dim, 1))
    memory, out = np.zeros((int(encoder.feedback), dim, 1)), g.copy()
    parameters, scratch = encoder.parameters(), np.zeros(encoder.n_scratch(dim), np.int64)
    kernel, factor, durations, passes = type(encoder).kernel, np.array([1.0000001]), [], []
    feedback = feedback_mode(encoder)
    for draw in range(40_000_000 // dim):
        out[:] = g
        passes.append(time_best(lambda: scale_columns(out, factor), 1))
        out[:] = g
        durations.append(
            time_best(
                lambda d=draw: encode_job(
                    kernel, parameters, feedback, out, 0, d, 0, memory, scratch
                ),
                1,
            )
        )
    pass_time, encode_time = np.median(passes), np.median(durations)
    return {
        "job": f"{encoder}, d = {dim}",
        "asgrad": f"{encode_time * 1e3:.2f} ms, {encode_time / pass_time:.1f} passes",
        "plain": f"{goal} passes: {goal * 1e3 * pass_time:.2f} ms",
        "ratio": goal * pass_time / encode_time,
        "goal": 1.0,
    }


def measure_quantization(encoder: ag.encoders.Encoder, dtype: str) -> dict[str, object]:
    """Measure the gradient bytes per second that one core encodes and decodes."""
    fitted = encoder.fitted(DIM)
    g = np.random.default_rng(0).normal(size=(DIM, 1)).astype(dtype)
    parameters, scratch, out = fitted.parameters(), np.zeros(fitted.n_scratch(DIM), int), g.copy()
    memory, kernel = np.zeros((0, DIM, 1), dtype), type(fitted).kernel
    seconds = time_best(lambda: kernel(parameters, out, 0, 0, 0, memory, scratch), 40)
    speed = g.nbytes / seconds / 1e9
    return {
        "job": f"{encoder}, {dtype}, encode and decode",
        "asgrad": f"{speed:.1f} GB/s",
        "plain": "2 GB/s",
        "ratio": speed / 2,
        "goal": 1.0,
    }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per workload."""
    digits = ag.problems.Softmax("digits", n_workers=4, batch=16)
    rng = np.random.default_rng(0)
    dataset = rng.normal(size=(4000, 300)), np.sign(rng.normal(size=4000))
    yield measure_local_steps("digits", digits)
    yield measure_local_steps("300 features", ag.problems.Logistic(dataset, n_workers=4, batch=16))
    yield measure_local_steps_replay(digits)
    yield measure_compression(ag.encoders.TopK(0.01, feedback=True), DIM, 8)
    yield measure_compression(ag.encoders.TopK(0.01), 10 * DIM, 5)
    yield measure_compression(ag.encoders.RandK(0.01), DIM, 8)
    for dtype in ("float64", "float32"):
        yield measure_quantization(ag.encoders.Quantize(4), dtype)
