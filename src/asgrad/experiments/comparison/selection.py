"""Default targets, and the rule that selects each method's best stepsize."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from asgrad._compat.class_members import renamed_members
from asgrad.engine.replay.metrics import METRICS, Metric
from asgrad.errors import AsgradError, as_number, check_choice, check_positive, safe_ndim

BASELINE = "sync"  # the method that every asynchronous method is compared with
TIME_TO_TARGET, SUSTAINED = TIME_METRICS = ("time_to_target", "sustained_time_to_target")
_SMOOTHING = 0.04  # fraction of the evaluations on each side of a running median; at least two
_NORM_MARGIN = 1.25  # default target over the final gradient norm, which is dominated by noise
_NORM_FLOOR = 1e-6  # lowest default target over the initial norm; rounding dominates below it
_PROGRESS_FRACTION = 0.9  # other metrics: fraction of the way from the initial to the final value


CRITERIA = (*METRICS, *TIME_METRICS)
"""The names by which stepsizes can be selected."""


@renamed_members(best="criterion", measure="metric_name", judged="metric", of="parse")
@dataclass(frozen=True)
class SelectionRule:
    """The criterion by which a comparison selects stepsizes.

    Parameters
    ----------
    criterion : str
        The name of a metric, "time_to_target" or "sustained_time_to_target".
    metric_name : str
        The metric itself; for a time to target, the metric that the target refers to.
    window : float, 0 < window <= 1
        Final fraction of the evaluations whose median scores a run, so that an oscillating method
        is not judged by a single evaluation.
    """

    criterion: str
    metric_name: str
    window: float

    @classmethod
    def parse(cls, metric: str | None, window: float, default: str) -> SelectionRule:
        """Validate `metric` and `window` of `compare`, for a problem whose metric is `default`."""
        check_choice("measure of a problem", default, METRICS)
        criterion = default if metric is None else check_choice("metric", metric, CRITERIA)
        window = check_positive("compare", "window", window)
        if not window <= 1:
            raise AsgradError(f"compare: window must lie in (0, 1], got {window:g}.")
        return cls(criterion, default if criterion in TIME_METRICS else criterion, window)

    @property
    def metric(self) -> Metric:
        """The metric by which runs are scored, with its display name, format and direction."""
        return METRICS[self.metric_name]

    @property
    def by_time(self) -> bool:
        """Whether stepsizes are selected by the time to the first target."""
        return self.criterion in TIME_METRICS

    @property
    def sustained(self) -> bool:
        """Whether a target counts as reached only once the smoothed curve stays at it."""
        return self.criterion == SUSTAINED

    @property
    def time_metric(self) -> str:
        """The name of the reported time: "sustained_time_to_target" or "time_to_target"."""
        return SUSTAINED if self.sustained else TIME_TO_TARGET

    def sentence(self, n_seeds: int) -> str:
        """Describe the rule in one sentence, for a comparison with `n_seeds` seeds."""
        metric = self.metric
        lowest = "highest" if metric.sign < 0 else "lowest"
        seeds = f", median over {n_seeds} seeds" if n_seeds > 1 else ""
        score = f"{lowest} {metric.words} (median of the last {self.window:.0%} of evaluations)"
        if self.by_time:
            time = "sustained time" if self.sustained else "time"
            score = f"shortest {time} to the first target, then the {score}"
        return (
            f"Stepsizes: each method uses the one with the {score}{seeds}, excluding those at "
            "which any seed diverged."
        )

    def target(self, start: float, reached: float) -> float:
        """Return a default target between the metric's `start` and final value `reached`.

        For the gradient norm it is 1.25 × `reached`, at least 10⁻⁶ × `start`, and at most their
        geometric mean. For other metrics it is 90% of the way from `start` to `reached`. It is NaN
        if there was no improvement.
        """
        sign = self.metric.sign
        if not sign * reached < sign * start:
            return math.nan
        if self.metric_name == "gradient_norm":
            goal = max(_NORM_MARGIN * reached, _NORM_FLOOR * start)
            return min(goal, math.sqrt(start * max(reached, _NORM_FLOOR * start)))
        return start + _PROGRESS_FRACTION * (reached - start)

    def checked_targets(self, targets: Any, start: float) -> list[float]:
        """Return the user's `targets` as floats, easiest first.

        Raise if one is invalid, or if the initial value of the metric, `start`, already meets it.
        """
        metric = self.metric
        values = []
        for target in [targets] if safe_ndim(targets) == 0 else targets:
            if metric.name == "loss":  # it may well be negative
                values.append(as_number("compare", "target", target))
            else:
                values.append(check_positive("compare", "target", target))
        for target in values:
            if not metric.sign * target < metric.sign * start:
                raise AsgradError(
                    f"compare: target must be {'above' if metric.sign < 0 else 'below'} the "
                    f"initial {metric.words}, {start:.6g}, got {target:g}."
                )
        return sorted(set(values), key=lambda target: -metric.sign * target)

    def first(self, values: np.ndarray, target: float) -> int | None:
        """Return the index at which the curve `values` reaches `target`, or None.

        It is the first value that meets the target. For a sustained rule, it is the first from
        which the running median always does.
        """
        sign = self.metric.sign
        meets = sign * values <= sign * target
        hits = np.flatnonzero(_stays_met(meets) if self.sustained else meets)
        return int(hits[0]) if hits.size else None


def _stays_met(meets: np.ndarray) -> np.ndarray:
    """Return, for each evaluation, whether the running median meets the target from there on.

    A median meets the target if most values of its window do. The window is centered, so it does
    not delay a monotone curve. The curve is mirrored at its end, so that a dip in the last
    evaluation does not count.
    """
    half = max(2, int(_SMOOTHING * meets.size))
    padded = np.pad(np.pad(meets, (0, half), "reflect"), (half, 0), "edge")
    smoothed = np.convolve(padded, np.ones(2 * half + 1), "valid") > half
    return np.logical_and.accumulate(smoothed[::-1])[::-1]


def window_median(values: np.ndarray, window: float) -> np.ndarray:
    """Return the median over the final window of evaluations.

    Parameters
    ----------
    values : numpy.ndarray, shape (n_evaluations, n_lanes)
        The first row is the initial model, which is excluded unless it is the only row.
    window : float
        Fraction of the remaining rows to use; at least one row is used.

    Returns
    -------
    numpy.ndarray, shape (n_lanes,)
    """
    last = max(1, math.ceil(window * (len(values) - 1) - 1e-9))
    return np.median(values[-last:], axis=0)


def best_index(diverged: np.ndarray, *scores: np.ndarray) -> int | None:
    """Return the index of the best stepsize, or None if some seed diverged at every stepsize.

    Parameters
    ----------
    diverged : numpy.ndarray of bool, shape (n_seeds, n_stepsizes)
        Which runs diverged.
    *scores : numpy.ndarray, shape (n_seeds, n_stepsizes)
        Lower is better; medians over seeds are compared. Later arrays break ties, then the smaller
        stepsize wins.
    """
    eligible = np.flatnonzero(~diverged.any(axis=0))
    if not eligible.size:
        return None
    medians = [np.nan_to_num(np.median(s[:, eligible], axis=0), nan=np.inf) for s in scores]
    return int(eligible[np.lexsort(medians[::-1])[0]])
