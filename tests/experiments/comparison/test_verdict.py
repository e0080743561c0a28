"""Tests of paired speed-ups, their intervals and the verdict."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.stats import binom

from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.outcomes import Outcome
from asgrad.experiments.comparison.records import Scenario
from asgrad.experiments.comparison.verdict import Ranking, Speedup, interval_rank

MISS, TIME = math.inf, "sustained_time_to_target"
SCENARIO = Scenario("", "", 1.0, "", False, {"loss": 1.0}, [0.5], "")


def outcome(method, times, losses=None, held_out=True):
    """Return the outcome of runs that last 100 s."""
    n, finals = len(times), {"loss": losses or [0.1] * len(times)}
    return Outcome(
        {}, SCENARIO, method, 0.1, METRICS["loss"], 0.5, list(range(n)), list(times), finals,
        [100.0] * n, held_out,
    )  # fmt: skip


def rank(**times):
    return Ranking.from_outcomes([outcome(name, each) for name, each in times.items()], TIME)


@pytest.mark.parametrize("n", [1, 5, 6, 8, 9, 12, 17, 100, 2000])
def test_interval_is_the_narrowest_that_covers_95_percent(n):
    k = interval_rank(n)
    assert 1 - 2 * binom.cdf(k - 1, n, 0.5) >= 0.95 > 1 - 2 * binom.cdf(k, n, 0.5)


def test_speedup_is_the_median_of_paired_ratios():
    """The ratios are 1, ..., 12, although the ratio of the medians is not 6.5."""
    fast = [8, 1, 7, 2, 6, 3, 5, 4, 4, 5, 3, 6]
    slow = [ratio * time for ratio, time in enumerate(fast, 1)]
    speedup = Speedup.between(outcome("a", fast), outcome("b", slow))
    assert speedup == Speedup(6.5, "", (3, 10))
    assert (speedup.verdict, str(speedup)) == ("faster", "6.5× (3.0–10)")


@pytest.mark.parametrize(
    ("first", "second", "expected", "verdict"),
    [
        ([20] * 6, [MISS] * 6, Speedup(5, "at least", (5, MISS)), "faster"),
        ([MISS] * 6, [20] * 6, Speedup(0.2, "at most", (0, 0.2)), "slower"),
        ([20] * 6, [40] * 5 + [MISS], Speedup(2, "", (2, MISS)), "faster"),
        ([20] * 5 + [MISS], [40] * 5 + [MISS], Speedup(2, "", (0, MISS)), "no clear difference"),
        ([100] * 6, [MISS] * 6, Speedup(1, "at least", (1, MISS)), "no clear difference"),
        ([20] * 5, [40] * 5, Speedup(2, "", None), None),
    ],
)
def test_a_miss_only_bounds_its_ratio(first, second, expected, verdict):
    speedup = Speedup.between(outcome("a", first), outcome("b", second))
    assert (speedup, speedup.verdict) == (expected, verdict)


def test_speedup_is_unknown_if_both_miss():
    assert str(Speedup.between(outcome("a", [MISS] * 6), outcome("b", [MISS] * 6))) == "—"
    assert rank(a=[MISS] * 6, b=[MISS] * 6).sentences() == ["No method reached loss ≤ 0.5."]


@pytest.mark.parametrize(("n_lost", "winner"), [(2, "pure"), (3, None)])
def test_winner_needs_ten_of_twelve_seeds(n_lost, winner):
    ranking = rank(sync=[90] * 12, pure=[30] * (12 - n_lost) + [50] * n_lost, ace=[40] * 12)
    assert (ranking.winner, ranking.unbeaten) == (winner, ["pure"] if winner else ["pure", "ace"])
    assert ranking.sentences() == [
        "pure is faster than every other method (12 seeds)."
        if winner
        else "No clear winner among pure and ace (12 seeds; more may separate them).",
        f"pure is faster than sync: 3.0× ({'3.0' if winner else '1.8'}–3.0).",
    ]


def test_the_only_unbeaten_method_need_not_win():
    """a beats b and b beats c, each on ten seeds, but a beats c on only eight."""
    a, c = [30] * 2 + [10] * 10, [25] * 2 + [5] * 2 + [40] * 8
    ranking = rank(a=a, b=[20] * 12, c=c)
    assert (ranking.winner, ranking.unbeaten) == (None, ["a"])
    assert ranking.sentences()[0].startswith("No clear winner among a and c")


def test_five_seeds_give_no_verdict():
    ranking = rank(sync=[90] * 5, pure=[1] * 5)
    assert (ranking.winner, ranking.has_verdict) == (None, False)
    assert ranking.sentences() == ["No verdict: too few seeds to rank the methods (5 of 6)."]


def test_final_values_are_ranked_by_the_same_test():
    """A diverged run is the worst."""
    runs = [outcome("a", [1] * 6, [0.2] * 5 + [math.nan]), outcome("b", [9] * 6, [0.1] * 6)]
    assert Ranking.from_outcomes(runs, "loss").winner == "b"
    runs[1] = outcome("b", [9] * 6, [0.3] * 6)
    assert Ranking.from_outcomes(runs, "loss").winner is None


def test_verdict_on_the_tuning_seeds_has_a_caveat():
    runs = [outcome(name, [time] * 6, held_out=False) for name, time in (("a", 1), ("b", 2))]
    assert "also chose the stepsizes" in Ranking.from_outcomes(runs, TIME).sentences()[-1]


def test_verdict_agrees_with_the_intervals():
    rng = np.random.default_rng(0)
    verdicts = set()
    for _ in range(200):
        times = rng.integers(1, 13, (2, 12)) * 10.0 * [[1], [rng.choice([0.3, 1, 3])]]
        ranking = rank(**dict(zip("ab", np.where(times > 100, MISS, times), strict=True)))
        verdicts.add(verdict := ranking.speedup("a", "b").verdict)
        assert ranking.winner == {"faster": "a", "slower": "b"}.get(verdict)
    assert len(verdicts) == 3
