"""The surrogate quadratic that `advise` uses when no problem is given."""

from __future__ import annotations

import math

import numpy as np

from asgrad.errors import check_flag
from asgrad.experiments.comparison.measuring.subsample import evaluate_model
from asgrad.problems import Problem, Quadratic

DEFAULT_TARGET_RATIO = 0.1  # default target as a fraction of the initial gradient norm
_SPECTRUM = np.geomspace(0.01, 1.0, 30)


def make_surrogate(n_workers: int, noise_ratio: float, same_data: bool) -> tuple[Problem, str]:
    """Build the quadratic problem on which `advise` compares methods if the user gives no problem.

    Parameters
    ----------
    n_workers : int
        Number of workers.
    noise_ratio : float
        Gradient variance σ² divided by the squared default target, a tenth of the initial ‖∇f‖.
    same_data : bool
        True for IID data, False for non-IID data.

    Returns
    -------
    problem : Problem
        A quadratic with condition number 100.
    assumption : str
        A sentence that describes the problem to the user.
    """
    check_flag("advise", "same_data", same_data)
    start = evaluate_model(Quadratic(_SPECTRUM, n_workers=n_workers))["gradient_norm"]
    root = math.sqrt(_SPECTRUM.size)
    problem = Quadratic(
        _SPECTRUM,
        n_workers=n_workers,
        noise=DEFAULT_TARGET_RATIO * start * math.sqrt(noise_ratio) / root,
        heterogeneity=0.0 if same_data or n_workers == 1 else start / root,
    )
    data = (
        "IID data"
        if same_data
        else "non-IID data, with local gradients that differ by the initial gradient norm"
    )
    condition = _SPECTRUM[-1] / _SPECTRUM[0]
    return problem, (
        "No problem was given, so this assumes a quadratic with condition number "
        f"{condition:.0f}; {data}; σ²/ε = {noise_ratio:g}; and a target of a tenth of the "
        "initial ‖∇f‖."
    )
