"""Tests of stepsize selection and default targets."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.ndimage import median_filter

from asgrad.engine.replay.metrics import METRICS, has_improved
from asgrad.experiments.comparison.measuring.selection import SelectionRule, best_index
from asgrad.experiments.statistics import window_median

NORM = SelectionRule.parse(None, 0.2, "gradient_norm")
LOSS = SelectionRule.parse("loss", 0.2, "gradient_norm")
ACCURACY = SelectionRule.parse("accuracy", 0.2, "loss")


def test_best_index_skips_diverged_stepsizes():
    """The medians are 3, 1 and 0.5, but one seed diverged at the third stepsize."""
    norms = np.array([[3.0, 9.0, 0.5], [3.0, 1.0, np.nan], [3.0, 1.0, 0.5]])
    diverged = np.isnan(norms)
    assert best_index(diverged, norms) == 1
    assert best_index(diverged[:, 2:], norms[:, 2:]) is None


def test_second_score_breaks_ties():
    """The times are 5, 5 and infinity, so the norms decide between the first two."""
    times = np.array([[5.0, 5.0, np.inf]])
    norms = np.array([[0.3, 0.2, 0.1]])
    none = np.zeros((1, 3), bool)
    assert best_index(none, times, norms) == 1
    never = np.full((1, 3), np.inf)
    assert best_index(none, never, norms) == 2
    assert best_index(none, never, never) == 0


def test_window_median_smooths_oscillation():
    """The last of ten evaluations is low by chance; the median of the last four is not."""
    values = np.array([9.0, 5, 5, 5, 5, 5, 4, 8, 4, 8, 0.1])[:, None]
    assert window_median(values, 0.4)[0] == np.median([8, 4, 8, 0.1])
    assert window_median(values, 0.01)[0] == 0.1  # at least one
    assert window_median(values, 1.0)[0] == 5.0  # all but the start
    assert window_median(values[:1], 0.4)[0] == 9.0


@pytest.mark.parametrize(
    ("rule", "start", "reached", "target"),
    [
        (NORM, 1.0, 0.1, 0.125),  # 1.25 times
        (NORM, 1.0, 0.9, math.sqrt(0.9)),  # 1.125 would already be met at the start
        (NORM, 2.0, 1e-12, 2e-6),  # floor at 10⁻⁶ of the start
        (LOSS, 2.0, 1.0, 1.1),  # nine tenths of the way
        (LOSS, -1.0, -3.0, -2.8),
        (ACCURACY, 0.1, 0.9, 0.82),
    ],
)
def test_default_target_lies_between_start_and_final_value(rule, start, reached, target):
    assert rule.target(start, reached) == pytest.approx(target, rel=1e-12)
    assert math.isnan(rule.target(start, start))
    assert math.isnan(rule.target(reached, start))


def test_targets_met_at_start_are_rejected(error_line):
    assert NORM.checked_targets([0.1, 0.4], 0.5) == [0.4, 0.1]
    assert ACCURACY.checked_targets([0.9, 0.5], 0.1) == [0.5, 0.9]
    assert LOSS.checked_targets(-3.0, -1.0) == [-3.0]
    text = error_line(lambda: NORM.checked_targets([0.1, 0.5], 0.5))
    assert "target must be below the initial gradient norm, 0.5, got 0.5" in text
    assert "must be above the initial accuracy" in error_line(
        lambda: ACCURACY.checked_targets(0.1, 0.1)
    )
    assert "finite and > 0" in error_line(lambda: NORM.checked_targets(-1.0, 0.5))
    assert "must be a number" in error_line(lambda: LOSS.checked_targets("low", 0.5))


def test_first_evaluation_that_meets_a_target():
    """At or below; for an accuracy at or above."""
    assert NORM.first(np.array([3.0, 2.0, 1.0, 1.0]), 1.0) == 2
    assert NORM.first(np.array([3.0, np.nan]), 1.0) is None
    assert ACCURACY.first(np.array([0.1, 0.5, 0.7]), 0.5) == 1


def test_improvement_must_exceed_one_percent():
    assert has_improved(METRICS["gradient_norm"], 1.0, 0.98)
    assert not has_improved(METRICS["gradient_norm"], 1.0, 0.995)
    assert has_improved(METRICS["loss"], -1.0, -1.5)
    assert has_improved(METRICS["accuracy"], 0.1, 0.2)
    assert not has_improved(METRICS["accuracy"], 0.5, 0.2)
    assert not has_improved(METRICS["loss"], 1.0, math.nan)


def test_rule_validation_and_description(error_line):
    assert "Did you mean 'gradient_norm'" in error_line(
        lambda: SelectionRule.parse("gradient-norm", 0.2, "loss")
    )
    assert "window must lie in (0, 1], got 2" in error_line(
        lambda: SelectionRule.parse("loss", 2.0, "loss")
    )
    assert SelectionRule.parse(None, 0.2, "loss").metric_name == "loss"
    by_time = SelectionRule.parse("time_to_target", 0.2, "gradient_norm")
    assert (by_time.by_time, by_time.metric_name) == (True, "gradient_norm")
    assert "highest accuracy" in ACCURACY.sentence(3)
    assert "median over 3 seeds" in ACCURACY.sentence(3)
    assert "the last 20% of evaluations" in NORM.sentence(1)
    assert "time to the first target" in by_time.sentence(3)


@pytest.mark.parametrize(
    ("curve", "first", "sustained"),
    [
        ([9, 8, 7, 1, 1, 1, 1, 1], 3, 3),  # a monotone curve is not delayed
        ([9, 1, 9, 9, 9, 1, 1, 1], 1, 5),  # an early dip
        ([9, 9, 9, 9, 9, 9, 9, 1], 7, None),  # a dip at the end
        ([9, 1, 1, 1, 9, 1, 1, 1], 1, 1),  # a single spike
        ([9, 1, 1, 1, 1, 9, 9, 9], 1, None),  # it leaves the target
        ([9, 1, 1, 1, np.nan, np.nan, np.nan], 1, None),
        ([9], None, None),
    ],
)
def test_sustained_time_ignores_dips(curve, first, sustained):
    for measure, sign in (("loss", 1), ("accuracy", -1)):
        for metric, expected in (
            ("time_to_target", first),
            ("sustained_time_to_target", sustained),
        ):
            rule = SelectionRule.parse(metric, 0.2, measure)
            assert rule.first(sign * np.array(curve), sign * 2) == expected


def test_sustained_time_follows_the_running_median():
    rule = SelectionRule.parse("sustained_time_to_target", 0.2, "loss")
    noise = np.random.default_rng(0).normal(size=(50, 201))
    for curve in noise + np.linspace(6, -1, 201):
        smooth = median_filter(curve, 17, mode="mirror")
        late = np.flatnonzero(smooth > 0)[-1] + 1
        assert rule.first(curve, 0) == (late if late < 201 else None)
