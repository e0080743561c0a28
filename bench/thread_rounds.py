"""What it costs to keep shared-memory threads in step: ``python -m bench.thread_rounds``.

Two threads train on data that are split by label, with the rounds that such data get and without
them. A figure is the median ratio of seven interleaved pairs of runs. Use idle cores.
"""

from __future__ import annotations

import time
from unittest.mock import patch

import numpy as np

import asgrad as ag
from asgrad.training.shared_memory import rounds
from bench.processor import describe_processor

N_PAIRS, SECONDS = 7, 0.5


def make_problems() -> dict[str, ag.Problem]:
    """Return problems from cheap to costly gradients."""
    options = {"n_workers": 2, "split": "label"}
    return {
        "softmax, batch 1": ag.problems.Softmax("digits", batch=1, **options),
        "softmax, batch 32": ag.problems.Softmax("digits", batch=32, **options),
        "perceptron, batch 32": ag.problems.Perceptron("digits", hidden=[64], batch=32, **options),
        "perceptron, batch 256": ag.problems.Perceptron(
            "digits", hidden=[256, 256], batch=256, **options
        ),
        "Python gradient": ag.Problem(
            gradient=lambda x, worker: x - worker, loss=lambda x: x @ x, dim=10, n_workers=2
        ),
    }


def time_run(problem: ag.Problem, steps: int, is_free: bool) -> float:
    """Return the seconds of one run."""
    with patch.object(rounds, "has_iid_data", lambda _: is_free):
        start = time.perf_counter()
        ag.train(problem, "pure", 0.01, workers=ag.SharedMemory(), steps=steps, evaluate_every=None)
        return time.perf_counter() - start


if __name__ == "__main__":
    print(describe_processor())
    for name, problem in make_problems().items():
        steps = 100
        time_run(problem, steps, False)
        while time_run(problem, steps, True) < SECONDS:
            steps *= 2
        pairs = [[time_run(problem, steps, flag) for flag in (False, True)] for _ in range(N_PAIRS)]
        held, free = np.transpose(pairs)
        job = 2e6 * np.median(free) / steps
        print(f"{name}: {job:.1f} µs per job; rounds take {np.median(held / free):.2f}× as long")
