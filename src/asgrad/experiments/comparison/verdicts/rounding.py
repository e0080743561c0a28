"""Final values that rounding decides, because the runs have converged.

Two runs tie if both their losses and their ranked values agree within the errors below. A distance
or a norm can stay accurate far below these errors, so one that is still falling ties with nothing.
Neither do losses far below the initial one, if the gradient norms confirm their order.
"""

from __future__ import annotations

import math

import numpy as np

from asgrad.experiments.comparison.findings.outcomes import Outcome

_ERRORS = {"float64": (1e-12, 1e-14, 1e-14), "float32": (1e-5, 5e-7, 1e-10)}
"""The relative error of a converged model, and of its loss by the final and the initial loss."""
_FALL = 3  # a run that reaches these errors at a linear rate gains more since its `early_finals`
_FAR = 1000  # rounding errors of two runs differ by less than this factor


def differ_by_rounding(a: Outcome, b: Outcome, metric: str) -> bool:
    """Return True if rounding can explain the difference between two final values of `metric`."""
    for name in (metric, "loss"):
        if not _measure_gap(a.finals[name], b.finals[name]) <= _estimate_error(a, name):
            return False
    if _is_small_gap_real(a, b):
        return False
    lower, higher = sorted((a, b), key=lambda outcome: outcome.spread(metric)[0])
    low, high = lower.spread(metric)[0], higher.spread(metric)[0]
    if higher.early_finals is None or metric != higher.measure.name:
        return not 0 < _FAR * low < high
    return not (0 < _FALL * low < high and _is_falling(higher))


def has_converged(outcome: Outcome, others: list[Outcome]) -> bool:
    """Return True if the ranked value has stopped at zero, or at that of one of the `others`."""
    name = outcome.measure.name
    final, start = outcome.spread(name)[0], outcome.scenario.start
    error = _estimate_error(outcome, name)
    if not outcome.measure.sign * (start[name] - final) > error:  # it made no progress
        return False
    gain = _measure_gap(outcome.all_finals(name), outcome.early_finals or outcome.all_finals(name))
    rivals = [other for other in others if other is not outcome and not other.same_as]
    if gain <= _FAR * error and any(
        other.method != outcome.same_as
        and differ_by_rounding(outcome, other, name)
        and not _fall_together(outcome, other)
        for other in rivals
    ):
        return True
    if outcome.early_finals is None or _is_falling(outcome):
        return False
    is_zero = abs(final) <= min(error, _estimate_error(outcome, "loss"))
    is_zero = is_zero and not any(_is_small_gap_real(outcome, other) for other in rivals)
    norm = outcome.spread("gradient_norm")[0]
    return is_zero or norm <= _estimate_error(outcome, "gradient_norm")


def _fall_together(a: Outcome, b: Outcome) -> bool:
    """Return True if two loss curves agree throughout and still move, as those of one method do."""
    error, size = _estimate_error(a, "loss"), len(a._losses)
    if not 0 < size == len(b._losses) or np.ptp(a._losses[max(size - 2, 0) // 2 :]) <= error:
        return False
    return np.allclose(a._losses, b._losses, rtol=0, atol=_FAR * error)


def _is_small_gap_real(a: Outcome, b: Outcome) -> bool:
    """Return True if only cancellation could explain two losses, but their gradients differ too."""
    lower, higher = sorted((a, b), key=lambda outcome: outcome.spread("loss")[0])
    least = _get_errors(a)[1] * abs(higher.spread("loss")[0])
    if not least < _measure_gap(a.finals["loss"], b.finals["loss"]) <= _estimate_error(a, "loss"):
        return False
    lead = higher.spread("gradient_norm")[0] - lower.spread("gradient_norm")[0]
    return bool(lead > _estimate_error(higher, "gradient_norm"))


def _get_errors(outcome: Outcome) -> tuple[float, float, float]:
    return _ERRORS.get(outcome.scenario._dtype, _ERRORS["float64"])


def _estimate_error(outcome: Outcome, metric: str) -> float:
    """Return the rounding error of a final value; NaN if it is unknown or counts predictions."""
    scenario = outcome.scenario
    of_model, of_final, of_start = _get_errors(outcome)
    start, final = abs(scenario.start.get(metric, math.nan)), abs(outcome.spread(metric)[0])
    if scenario.rename(metric) == "accuracy" or not math.isfinite(start + final):
        return math.nan
    if metric == "loss":
        return of_final * final + of_start * start
    is_of_model = scenario.scores_model and metric == scenario.target_metric
    inherited = _estimate_error(outcome, "loss") if is_of_model else 0.0  # as f − f* does
    return max(of_model * max(start, final), min(inherited, start / _FAR**2))


def _is_falling(outcome: Outcome) -> bool:
    final = outcome.spread(outcome.measure.name)[0]
    return bool(0 < _FALL * final < np.median(outcome.early_finals or [0.0]))


def _measure_gap(values: list[float], others: list[float]) -> float:
    """Return the median distance on the common seeds; NaN if a run diverged."""
    return float(np.median([abs(a - b) for a, b in zip(values, others, strict=False)]))
