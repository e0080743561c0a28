"""Aggregation of convergence curves over seeds."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from asgrad.engine.replay import Result
from asgrad.engine.replay.metrics import METRICS

AXIS_LABELS = {"times": "time (s)", "steps": "server step", "gradients": "gradients computed"}


def common_curves(
    runs: Sequence[Result], stepsize: float, measure: str, abscissa: str
) -> tuple[np.ndarray, np.ndarray]:
    """Interpolate the curves of several seeds onto a common grid.

    Parameters
    ----------
    runs : sequence of Result
        One result per seed.
    stepsize : float
        The stepsize whose curves are returned.
    measure : str
        Name of the metric, such as "loss".
    abscissa : {"steps", "times", "gradients"}
        The horizontal axis.

    Returns
    -------
    grid : ndarray of shape (n_points,)
        The union of the seeds' evaluation points.
    curves : ndarray of shape (n_seeds, n_points)
        Linear interpolation of each seed. A curve that ends early keeps its last value. Where
        fewer than half of the seeds have diverged, they take the worst value of the others, so that
        the median counts them as the worst.
    """
    grid = np.unique(np.concatenate([getattr(run, abscissa) for run in runs]))
    curves = []
    for run in runs:
        lane = int(np.flatnonzero(np.isclose(run.stepsizes, stepsize, rtol=1e-12, atol=0))[0])
        curves.append(np.interp(grid, getattr(run, abscissa), getattr(run, measure)[:, lane]))
    values, sign = np.array(curves), METRICS[measure].sign
    diverged = np.isnan(values)
    worst = sign * np.fmax.reduce(sign * values, axis=0)
    return grid, np.where(diverged & (2 * diverged.sum(axis=0) < len(runs)), worst, values)


def seed_band(curves: np.ndarray) -> tuple[np.ndarray, np.ndarray, str]:
    """Return the lower edge, upper edge and name of the shaded band that shows the spread of seeds.

    `curves` has one row per seed. The band is the full range for fewer than ten seeds. Otherwise it
    is the interquartile range, because the extremes depend more on the number of seeds than on the
    method.
    """
    if len(curves) < 10:
        return curves.min(axis=0), curves.max(axis=0), "range"
    low, high = np.quantile(curves, (0.25, 0.75), axis=0)
    return low, high, "interquartile range"
