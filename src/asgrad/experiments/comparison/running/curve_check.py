"""Telling whether a repeated probe differs from a stored one by more than rounding."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad.engine.replay import Result
from asgrad.engine.replay.metrics import METRICS, PERPLEXITY
from asgrad.errors import warn
from asgrad.problems.base import Problem
from asgrad.problems.scoring import scores_model

_ROUNDING = 100  # machine epsilons; other processors and batches sum in another order
_AMPLIFICATION = 30  # an edit changes a curve this many times as much as rounding does
_FLIPPED_SHARE = 0.01  # of the predictions, by rounding


def has_changed(
    stored: Result, repeat: Callable[[float], Result], problem: Problem, label: str
) -> bool:
    """Return True if ``repeat(stepsize)`` differs from `stored` by more than on another device."""
    (stepsize,) = stored.stepsizes
    names = [
        name for name in (*METRICS, PERPLEXITY.name) if getattr(stored, name, None) is not None
    ]
    metrics = [name for name in names if np.isfinite(getattr(stored, name)[0, 0])]

    def read(result: Result) -> np.ndarray:
        return np.array([getattr(result, name)[:, 0] for name in metrics], ndmin=2)

    if not np.array_equal((result := repeat(stepsize)).steps, stored.steps):
        return True
    expected, fresh = read(stored), read(result)
    error, size = _measure_gap(fresh, expected), np.abs(np.nan_to_num(expected, posinf=0))
    rounding = _ROUNDING * float(np.finfo(problem.dtype).eps)
    tolerance = rounding * np.maximum(size, size[:, :1])
    tolerance += rounding**0.5 * np.fmax.accumulate(np.abs(expected - expected[:, :1]), axis=1)
    ranges = {"accuracy": 1.0}
    is_precise = scores_model(problem) and problem.dtype == "float64"  # a gap spans many decades
    if (score := problem._own_metric) and not is_precise:  # it may count predictions, in any unit
        ranges[score._column] = np.nanmax(np.abs(getattr(stored, score._column)))
    for name in ranges.keys() & metrics:
        tolerance[metrics.index(name)] += _FLIPPED_SHARE * ranges[name]
    if (error <= tolerance).all():
        return False
    noise = _measure_gap(fresh, read(repeat(stepsize)))
    if (score and score._is_random) or (noise > tolerance).any():
        hint = "take all randomness from rng"
        if problem._is_on_accelerator:
            hint = "this is usual on a GPU without deterministic algorithms"
        warn(
            f"compare: two runs of {label} with one seed differ, so resuming cannot notice "
            f"a changed file or library; {hint}."
        )
        return False
    # Large stepsizes and encoders can amplify rounding errors without bound.
    nearby = read(repeat(stepsize * (1 - rounding)))
    sensitivity = np.maximum.accumulate(_measure_gap(fresh, nearby), axis=1)
    return bool((error > tolerance + _AMPLIFICATION * sensitivity).any())


def _measure_gap(curves: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the absolute differences: 0 where both have diverged, and infinity where one has."""
    gap = np.abs(np.nan_to_num(curves, posinf=0) - np.nan_to_num(others, posinf=0))
    return np.where(np.isfinite(curves) == np.isfinite(others), gap, np.inf)
