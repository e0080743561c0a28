"""The cost of a comparison of softmax on Fashion-MNIST, with and without `evaluation_rows`.

Usage: python -m bench.evaluation_rows

Times are CPU times on one thread: the best of interleaved runs, the first of which may compile.
"""

from __future__ import annotations

import time

import numpy as np

import asgrad as ag

N_ROWS = 10_000
N_REPEATS = 2
STEPSIZES = {"sync": 0.0722, "pure": 0.0128}


def measure(problem: ag.Problem) -> tuple[float, dict[str, float]]:
    """Return the CPU seconds of a comparison, and each method's simulated time to the target."""
    start = time.process_time()
    comparison = ag.compare(
        problem,
        "linear",
        list(STEPSIZES),
        stepsizes=STEPSIZES,
        metric="gradient_norm",
        target=1.0,
        until_time=300,
        seeds=2,
        threads=1,
    )
    seconds = time.process_time() - start
    return seconds, {item.method: round(item.median_time, 1) for item in comparison.outcomes()}


def main() -> None:
    """Print the times and their ratio; fail if the models differ."""
    data = ag.problems.load("fashion-mnist")
    trace = ag.simulate("pure", "linear", n_workers=10, until_time=300)
    best: dict[int | None, float] = {}
    models = {}
    for n_rows in [N_ROWS, None] * N_REPEATS:
        problem = ag.problems.Softmax(
            data,
            n_workers=10,
            split="shared",
            batch=32,
            regularization=0.001,
            evaluation_rows=n_rows,
        )
        seconds, times = measure(problem)
        best[n_rows] = min(seconds, best.get(n_rows, np.inf))
        models[n_rows] = ag.replay(trace, problem, STEPSIZES["pure"], evaluations=1).models
        print(f"evaluation_rows={n_rows}: {seconds:.1f} CPU seconds, times to the target {times}")
    np.testing.assert_array_equal(models[N_ROWS], models[None])
    print(f"Ratio: {best[N_ROWS] / best[None]:.2f}, with identical models")


if __name__ == "__main__":
    main()
