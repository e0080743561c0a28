"""Replay of a PyTorch MLP with 16 stepsizes: batched against sequential."""

from __future__ import annotations

import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag

N_LANES, STEPS = 16, 400


def time_replay(trace: ag.Trace, problem: ag.Problem, stepsizes: np.ndarray, dtype: str) -> float:
    """Return the wall-clock seconds of one replay."""
    start = time.perf_counter()
    ag.replay(trace, problem, stepsizes, evaluations=1, dtype=dtype)
    return time.perf_counter() - start


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield a row for float32 and for float64 (digits, ten workers, batch size 32)."""
    from asgrad.problems.networks import digits_mlp

    problem = digits_mlp(10, split="label", batch=32)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=10, steps=STEPS)
    stepsizes = 0.01 * 1.3 ** np.arange(N_LANES)
    for dtype in ("float32", "float64"):
        time_replay(trace, problem, stepsizes, dtype)
        timings = [
            [
                sum(
                    time_replay(trace, problem, subset, dtype)
                    for subset in np.split(stepsizes, n_runs)
                )
                for n_runs in (1, N_LANES)
            ]
            for _ in range(5)
        ]
        batched, sequential = np.median(timings, axis=0)
        yield {
            "job": f"replay an MLP with {N_LANES} stepsizes, {STEPS} steps, {dtype}",
            "asgrad": f"{batched:.2f} s batched",
            "plain": f"{sequential:.2f} s sequential",
            "ratio": sequential / batched,
            "goal": 4.3,
        }
