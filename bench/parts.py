"""Of what the notebook's job is made: the parts of a pass over all rows, and what limits them."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np
from numba import njit
from scipy import sparse

import asgrad as ag
from asgrad.kernels.vectors import aligned_zeros
from asgrad.problems import linear
from asgrad.problems.sampling import FEATURES, HEAD, N_SHARDS, N_STORED
from bench import notebook

MODELS = 32  # that are evaluated together
ROWS = 64  # likewise, at a time
N_TURNS = 20


@njit
def _part(which, values, indices, layout, x, picks, z, metrics, out):
    """Do one part of what `linear.pass_rows` does for all rows, tile by tile; `z` is scratch."""
    starts = layout[HEAD + layout[N_SHARDS] + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    scores, powers = z[:ROWS], z[ROWS:].reshape(-1)
    for begin in range(0, picks.size, ROWS):
        end = min(begin + ROWS, picks.size)
        if which == 0:
            linear.take_scores(values, indices, starts, x, 0, picks, begin, end, scores)
        elif which == 1:
            metrics[linear.PRODUCT] = 1.0
            linear._logistic(
                targets, 0, picks, begin, end, 1e-4, scores, metrics, linear.EVALUATION, powers
            )
        else:
            linear._spread(values, indices, starts, scores, 0, picks, begin, end, out)


def passes(features: sparse.csr_matrix, targets: np.ndarray) -> list[Callable[[], object]]:
    """Return the parts of a pass: A x, the slopes of the losses, Aᵀ z."""
    problem = ag.problems.Logistic((features, targets), n_workers=1, split="shared")
    packed, picks = problem.packed(np.dtype(float)), np.arange(targets.size)
    rng = np.random.default_rng(0)
    x, out = aligned_zeros((2, features.shape[1], MODELS), float)
    x[:] = rng.normal(size=x.shape)
    z, metrics = rng.normal(size=(2 * ROWS, MODELS)), np.zeros((5, MODELS))
    scratch = aligned_zeros(z.shape, float)

    def part(which: int) -> Callable[[], object]:
        return lambda: _part(which, *packed, x, picks, np.positive(z, out=scratch), metrics, out)

    return [part(which) for which in range(3)]


def in_scipy(features: sparse.csr_matrix, targets: np.ndarray) -> list[Callable[[], object]]:
    """Return the same in SciPy and NumPy, on one thread."""
    rng = np.random.default_rng(0)
    x, z = (rng.normal(size=(rows, MODELS)) for rows in features.shape[::-1])
    turned, signs = features.T.tocsr(), targets[:, None]
    return [lambda: features @ x, lambda: -signs / (1 + np.exp(signs * z)), lambda: turned @ z]


def least(work: Callable[[], object]) -> float:
    """Return the least processor time of many turns, in seconds; the first may compile."""
    took = []
    for _ in range(N_TURNS):
        start = time.thread_time()
        work()
        took.append(time.thread_time() - start)
    return min(took[1:])


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Measure every part on one thread, beside SciPy."""
    features, targets, name = notebook.data(path)
    ours = [least(part) for part in passes(features, targets)]
    plain = [least(part) for part in in_scipy(features, targets)]
    parts = "A x", "slopes (exp)", "Aᵀ z"
    for part, took, other in zip(parts, ours, plain, strict=True):
        yield {
            "job": f"{part}: {MODELS} models, all rows of {name}",
            "asgrad": f"{1e3 * took:.1f} ms, {took / sum(ours):.0%} of a pass",
            "plain": f"{1e3 * other:.1f} ms",
            "ratio": other / took,
            "goal": None,
        }
