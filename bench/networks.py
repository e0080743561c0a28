"""A PyTorch MLP: batched against sequential replays, and evaluation with many workers."""

from __future__ import annotations

import time
import timeit
from collections.abc import Iterator
from functools import partial

import numpy as np

import asgrad as ag

N_LANES, STEPS = 16, 400


def time_replay(trace: ag.Trace, problem: ag.Problem, stepsizes: np.ndarray, dtype: str) -> float:
    """Return the wall-clock seconds of one replay."""
    start = time.perf_counter()
    ag.replay(trace, problem, stepsizes, evaluations=1, dtype=dtype)
    return time.perf_counter() - start


def measure_evaluations() -> Iterator[dict[str, object]]:
    """Yield the CPU time of evaluating workers of about 20 samples, beside the pooled data's."""
    import torch
    from torch import nn

    from asgrad.problems.torch import TorchProblem
    from asgrad.problems.torch.reproducibility import reproducible_settings

    module = nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))

    def evaluate_pooled(inputs: torch.Tensor, labels: torch.Tensor) -> None:
        with torch.no_grad(), reproducible_settings(torch.device("cpu")):  # one thread, as asgrad
            for rows, targets in zip(inputs.split(500), labels.split(500), strict=True):
                scores = module(rows)
                nn.functional.cross_entropy(scores, targets).item()
                (scores.argmax(1) == targets).sum().item()

    for n_workers, split in ((350, "shuffled"), (3500, "shuffled"), (3500, "dirichlet")):
        data = torch.randn(20 * n_workers, 784), torch.randint(10, (20 * n_workers,))
        options = {"n_workers": n_workers, "split": split, "batch": 1, "evaluation_rows": None}
        problem = TorchProblem(module, nn.CrossEntropyLoss(), data, **options)
        calls = partial(problem.accuracy, problem.x0), partial(evaluate_pooled, *data)
        timings = [
            [timeit.timeit(call, timer=time.process_time, number=1) for call in calls]
            for _ in range(5)
        ]
        sharded, pooled = np.min(timings, axis=0)
        yield {
            "job": f"evaluate an MLP on {n_workers:,} workers, split {split}",
            "asgrad": f"{1e3 * sharded:.0f} ms",
            "plain": f"{1e3 * pooled:.0f} ms pooled, in PyTorch",
            "ratio": pooled / sharded,
            "goal": 0.67,
        }


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield replays in float32 and float64 (digits, ten workers, batch 32), then evaluations."""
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
    yield from measure_evaluations()
