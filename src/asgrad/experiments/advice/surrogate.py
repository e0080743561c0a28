"""The problem that stands in for an unknown one, as noisy as is said."""

from __future__ import annotations

import math

import numpy as np

from asgrad.errors import check_flag
from asgrad.experiments.comparison.validation import initial_metrics
from asgrad.problems import Problem, Quadratic

DEFAULT_TARGET_RATIO = 0.1  # of the start's gradient norm: the target where none is given
_SPECTRUM = np.geomspace(0.01, 1.0, 30)


def make_surrogate(n_workers: int, noise_ratio: float, same_data: bool) -> tuple[Problem, str]:
    """Return a quadratic, and what is assumed with it, in a sentence.

    Its noise is such that σ²/ε = `noise_ratio` at the target that is a tenth of the start's ‖∇f‖.
    """
    check_flag("advise", "same_data", same_data)
    start = initial_metrics(Quadratic(_SPECTRUM, n_workers=n_workers))["gradient_norm"]
    root = math.sqrt(_SPECTRUM.size)
    problem = Quadratic(
        _SPECTRUM,
        n_workers=n_workers,
        noise=DEFAULT_TARGET_RATIO * start * math.sqrt(noise_ratio) / root,
        heterogeneity=0.0 if same_data or n_workers == 1 else start / root,
    )
    data = (
        "all workers hold the same data"
        if same_data
        else "workers hold different data, their gradients as far apart as the start's is long"
    )
    condition = _SPECTRUM[-1] / _SPECTRUM[0]
    return problem, (
        f"Assumed, since no problem was given: {data}; σ²/ε = {noise_ratio:g}; a quadratic with "
        f"condition number {condition:.0f}, from ‖∇f‖ to a tenth of it."
    )
