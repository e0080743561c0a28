"""Time breakdown of the full-gradient evaluation that dominates the `notebook` suite.

The loss derivatives are bound by one exponential and one division per sample and model, and the two
matrix products by loads and stores. The data stay in cache, so memory bandwidth is not the limit.
The products take just over half of the time, so making them free would only double the speed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np
from numba import njit
from scipy import sparse

import asgrad as ag
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems.kernel_signatures import PRODUCT
from asgrad.problems.linear import kernels as linear
from asgrad.problems.sampling import FEATURES, HEAD, N_SHARDS, N_STORED
from bench import notebook

N_MODELS = 32  # models evaluated together
TILE_SIZE = 64  # samples per tile
N_REPEATS = 20


@njit
def _run_stage(stage, values, indices, layout, x, picks, z, metrics, out):
    """Run one stage of `linear.accumulate_gradient` on all samples; `z` is a scratch buffer."""
    starts = layout[HEAD + layout[N_SHARDS] + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    scores, powers = z[:TILE_SIZE], z[TILE_SIZE:].reshape(-1)
    for begin in range(0, picks.size, TILE_SIZE):
        end = min(begin + TILE_SIZE, picks.size)
        if stage == 0:
            linear.compute_scores(values, indices, starts, x, 0, picks, begin, end, scores)
        elif stage == 1:
            metrics[PRODUCT] = 1.0
            linear._logistic(
                targets, 0, picks, begin, end, 1e-4, scores, metrics, linear.EVALUATION, powers
            )
        else:
            linear._add_transposed_product(
                values, indices, starts, scores, 0, picks, begin, end, out
            )


def make_asgrad_stages(
    features: sparse.csr_matrix, targets: np.ndarray
) -> list[Callable[[], object]]:
    """Return a function for each stage: A x, the loss derivatives and Aᵀ z."""
    problem = ag.problems.Logistic((features, targets), n_workers=1, split="shared")
    packed, picks = problem.packed(np.dtype(float)), np.arange(targets.size)
    rng = np.random.default_rng(0)
    x, out = aligned_zeros((2, features.shape[1], N_MODELS), float)
    x[:] = rng.normal(size=x.shape)
    z, metrics = rng.normal(size=(2 * TILE_SIZE, N_MODELS)), np.zeros((5, N_MODELS))
    scratch = aligned_zeros(z.shape, float)

    def bind(stage: int) -> Callable[[], object]:
        return lambda: _run_stage(
            stage, *packed, x, picks, np.positive(z, out=scratch), metrics, out
        )

    return [bind(stage) for stage in range(3)]


def make_scipy_stages(
    features: sparse.csr_matrix, targets: np.ndarray
) -> list[Callable[[], object]]:
    """Return the same three stages in single-threaded SciPy and NumPy."""
    rng = np.random.default_rng(0)
    x, z = (rng.normal(size=(rows, N_MODELS)) for rows in features.shape[::-1])
    transposed, signs = features.T.tocsr(), targets[:, None]
    return [lambda: features @ x, lambda: -signs / (1 + np.exp(signs * z)), lambda: transposed @ z]


def time_best(function: Callable[[], object]) -> float:
    """Return the minimum CPU seconds of `function`. The first call may compile and is ignored."""
    durations = []
    for _ in range(N_REPEATS):
        start = time.thread_time()
        function()
        durations.append(time.thread_time() - start)
    return min(durations[1:])


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per stage, timed on one thread and compared with SciPy."""
    features, targets, name = notebook.load_data(path)
    asgrad_times = [time_best(stage) for stage in make_asgrad_stages(features, targets)]
    scipy_times = [time_best(stage) for stage in make_scipy_stages(features, targets)]
    labels = "A x", "loss derivatives", "Aᵀ z"
    for stage, seconds, baseline in zip(labels, asgrad_times, scipy_times, strict=True):
        yield {
            "job": f"{stage}: {N_MODELS} models, all samples of {name}",
            "asgrad": f"{1e3 * seconds:.1f} ms, {seconds / sum(asgrad_times):.0%} of a pass",
            "plain": f"{1e3 * baseline:.1f} ms",
            "ratio": baseline / seconds,
            "goal": None,
        }
