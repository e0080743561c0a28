"""Intervals, verdicts and tables, on values that can be checked by hand."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.stats import binomtest

from asgrad import papers
from asgrad.engine.replay import Status
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.final_values import tuned_scores
from asgrad.experiments.papers.verdict import OURS, PAPER, check, judge

ABOVE, BELOW, ACROSS = (Estimate.from_seeds(np.linspace(x, x + 1, 6)) for x in (3, 0, 1.5))


@pytest.mark.parametrize("n_seeds", [5, 6, 12, 20])
def test_threshold_is_decided_exactly_when_sign_test_rejects(n_seeds):
    estimate = Estimate.from_seeds(np.arange(n_seeds)[::-1])
    for n_below in range(n_seeds + 1):
        rejects = binomtest(n_below, n_seeds).pvalue <= 0.05
        expected = 2 * n_below < n_seeds if rejects else None
        assert estimate.is_within(at_least=n_below - 0.5) is expected


def test_unknown_value_widens_both_ends():
    ratios = Estimate.from_ratios([2, 3, 4, 5, 6, 7, 8, 9, math.inf], [1] * 8 + [math.inf])
    assert ratios.interval == (2, 9)  # the second smallest and second largest of nine


def test_missed_target_bounds_speedup():
    missed, reached = [math.inf] * 6, [10.0] * 6
    assert str(Estimate.from_times(missed, reached, 30, 30)) == "≥ 3 (3 to ∞)"
    assert str(Estimate.from_times(reached, missed, 30, 20)) == "≤ 0.5 (0 to 0.5)"
    assert Estimate.from_times(missed, missed, 30, 30).is_within(at_least=1.2) is None


@pytest.mark.parametrize(
    ("estimates", "of_paper", "ours"),
    [
        ([ABOVE, ABOVE], "reproduced", "holds"),
        ([ABOVE, BELOW], "partly reproduced", "holds in part"),
        ([ABOVE, BELOW, ACROSS], "partly reproduced", "holds in part"),
        ([BELOW, BELOW], "not reproduced in our setting", "does not hold"),
        ([ABOVE, ACROSS], "inconclusive", "inconclusive"),
        ([BELOW, ACROSS], "inconclusive", "inconclusive"),
    ],
)
def test_status_over_scenarios(estimates, of_paper, ours):
    checks = check("ratio", dict(zip("abc", estimates, strict=False)), at_least=2)
    assert [judge("", checks, "", source=s).status for s in (PAPER, OURS)] == [of_paper, ours]


def test_undecided_axis_is_inconclusive():
    checks = check("a", ABOVE, at_least=2) + check("b", ACROSS, at_least=2, axis="time")
    assert judge("", checks, "", source=PAPER).status == "inconclusive"


def test_one_missed_criterion_decides_a_scenario():
    checks = [check("", estimate, at_least=2)[0] for estimate in (ABOVE, BELOW, ACROSS)]
    assert judge("", checks, "", source=OURS).status == "does not hold"


def test_invalid_runs_decide_nothing():
    assert check("", ABOVE, at_least=2, valid=False)[0].result is None


def test_other_seeds_choose_the_stepsize():
    """Each seed prefers another stepsize; the third is best but diverges with the last seed."""
    runs = [
        SimpleNamespace(scores=scores, status=[Status.FINISHED] * 2 + [last])
        for scores, last in (([1, 4, 0], Status.FINISHED), ([3, 2, 0], Status.DIVERGED))
    ]
    assert tuned_scores(runs, lambda run: run.scores).tolist() == [4, math.inf]


def test_seed_sets_are_disjoint(error_line):
    assert papers.MixML().seed_range(3, 2) == range(2, 5)
    assert papers.MixML(seed=1).seed_range(3) == range(1000, 1003)
    assert "seeds" in error_line(lambda: papers.MixML(seeds=1001))
    assert "seed" in error_line(lambda: papers.MixML(seed=-1))
