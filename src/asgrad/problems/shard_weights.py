"""Weighting the shards of a subsample, for the accuracy or a score on the training set.

A subsample has the same limit for every shard, because shards count equally in f. The accuracy
counts samples equally instead. Shards whose sizes differ by at most one are not weighted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad.problems.kernel_signatures import CORRECT, N_METRICS


def needs_weights(sizes: np.ndarray, counts: Any) -> bool:
    """Return True if `counts` samples of shards with `sizes` must not simply be pooled."""
    return bool(np.ptp(sizes) > 1 and (counts < sizes).any())


def weigh_accuracy(evaluate: Callable, sizes: np.ndarray, counts: np.ndarray) -> Callable:
    """Return the kernel `evaluate` for `counts` samples of shards with `sizes`, and no test set."""
    weights = sizes / (counts * sizes.sum())

    def call(*arguments: np.ndarray) -> None:
        metrics = arguments[4]
        extended = np.zeros((N_METRICS + sizes.size, metrics.shape[1]))
        evaluate(*arguments[:4], extended, *arguments[5:])
        metrics[:] = extended[:N_METRICS]
        total = np.rint(metrics[[CORRECT]] * counts.sum())
        # Unlike a matrix product, this rounds alike for any number of models.
        shares = weights[:, None] * np.diff(extended[N_METRICS:], axis=0, append=total)
        metrics[CORRECT] = np.minimum(np.cumsum(shares, axis=0)[-1], 1.0)

    return call
