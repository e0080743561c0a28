"""Tests of the allowance for imperfect tuning in the intervals of speed-ups and differences."""

import math
from dataclasses import replace

import numpy as np
import pytest

from asgrad.experiments.comparison.measuring.follow_up import STAGES, NeighborRuns
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from experiments.comparison.verdicts.test_verdict import MISS, TIME, outcome, staged

RACED = tuple(stage._replace(allowance=1.2) for stage in STAGES)


def rank(given="", **times):
    outcomes = [staged(m, list(each), RACED, is_tuned=m not in given) for m, each in times.items()]
    return Ranking.from_outcomes(outcomes, TIME)


@pytest.mark.parametrize("seed", range(10))
def test_squares_of_both_errors_add_on_the_log_scale(seed):
    rng = np.random.default_rng(seed)
    a, b = rng.lognormal(rng.normal(size=(2, 1)), rng.uniform(0, 0.5), (2, 12))
    ratios, speedup = np.sort(b / a), rank(a=a, b=b).speedup("a", "b")
    widths = np.sqrt(np.log(ratios[[1, -2]] / np.median(ratios)) ** 2 + math.log(1.2) ** 2)
    assert speedup.seed_interval == pytest.approx(ratios[[1, -2]])
    assert speedup.interval == pytest.approx(np.median(ratios) * np.exp([-1, 1] * widths))


def test_only_a_pair_of_given_settings_has_no_allowance():
    ranking = rank("ab", a=[10] * 12, b=[30] * 12, c=[60] * 12)
    assert ranking.speedup("a", "b").interval == (3, 3)
    assert ranking.speedup("a", "c").interval == pytest.approx((5, 7.2))
    assert ranking.speedup("c", "a").interval == pytest.approx((1 / 7.2, 1 / 5))


def test_verdict_uses_the_wider_interval():
    assert rank("ab", a=[10] * 12, b=[11.9] * 12).winner == "a"
    assert rank(a=[10] * 12, b=[11.9] * 12).winner is None
    assert rank(a=[10] * 12, b=[12.1] * 12).winner == "a"


@pytest.mark.parametrize(
    ("other", "needs_seeds"),
    [([10.1] * 12, False), ([11.9] * 12, False), ([9, 12] * 6, False), ([9, 15] * 6, True)],
)
def test_tie_gets_further_seeds_only_if_they_may_settle_it(other, needs_seeds):
    ranking = rank(a=[10] * 12, b=other)
    assert ranking.headline() == "Fastest: a or b; there is no clear difference."
    assert ranking.find_unsettled() == ({"a": 24, "b": 24} if needs_seeds else {})


def test_bound_from_a_miss_gets_the_allowance():
    """The runs last 100 s."""
    assert rank(a=[10] * 12, b=[MISS] * 12).speedup("a", "b").interval == (10 / 1.2, math.inf)
    close = rank(a=[85] * 12, b=[MISS] * 12)
    assert (close.winner, close.find_unsettled()) == (None, {})


WORTH = math.log(1.2) / math.log(1.15)
"""What the allowance is worth, over what the last factor of 1.15 in the budget gained."""


def final(method, losses, gain, **fields):
    """Return an outcome whose losses were higher by `gain` at 1/1.15 of the budget."""
    losses = np.broadcast_to(losses, 12)
    base = outcome(method, [MISS] * 12, list(losses))
    return replace(base, stages=RACED, early_finals=list(losses + gain), **fields)


def differ(a, b):
    return Ranking.from_outcomes([a, b], "loss").difference(a.method, b.method)


@pytest.mark.parametrize("seed", range(10))
def test_final_value_allows_for_what_a_longer_budget_is_worth(seed):
    rng = np.random.default_rng(seed)
    a, b = rng.normal([[1], [1.5]], rng.uniform(0, 0.2), (2, 12))
    gains = rng.uniform(0, 0.3, 2)
    first, second = final("a", a, gains[0]), final("b", b, gains[1])
    gaps, gap = np.sort(b - a), np.median(b - a)
    ahead, behind = WORTH * gains
    error = max(ahead, behind * gap / (behind + gap))
    widths = np.sqrt((gaps[[1, -2]] - gap) ** 2 + error**2)
    assert differ(second, first).seed_interval == pytest.approx(gaps[[1, -2]])
    assert differ(second, first).interval == pytest.approx(gap + [-1, 1] * widths)
    assert differ(first, second).interval == pytest.approx(-gap + [-1, 1] * widths[::-1])


def test_interval_of_an_exact_tie_does_not_depend_on_the_order():
    a, b = final("a", 1.0, 0.1), final("b", 1.0, 0.2)
    assert differ(a, b).interval == differ(b, a).interval
    assert differ(a, b).interval == pytest.approx((-0.2 * WORTH, 0.2 * WORTH))
    assert differ(a, b).is_settled


def test_clones_and_given_settings_have_no_allowance_in_a_final_value():
    a, b = final("a", 1.0, 0.1, is_tuned=False), final("b", 1.05, 0.1, is_tuned=False)
    assert differ(b, a).interval == pytest.approx((0.05, 0.05))
    assert differ(final("a", 1.0, 0.1), final("b", 1.0, 0.1, same_as="a")).interval == (0, 0)


@pytest.mark.parametrize(
    ("gap", "verdict", "unchecked"),
    [(0.1, "no clear difference", None), (0.3, "no clear difference", "b"), (0.5, "better", None)],
)
def test_only_a_narrow_lead_in_a_final_value_awaits_the_neighbors(gap, verdict, unchecked):
    behind = final("b", 1 + gap, 0.1, neighbors=[NeighborRuns([], [])])
    difference = differ(final("a", 1.0, 0.1), behind)
    assert (difference.verdict, difference.unchecked) == (verdict, unchecked)
