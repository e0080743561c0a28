"""What verdicts are computed from, on curves that can be judged by hand."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest

from asgrad._runs.selection import SelectionRule
from asgrad.engine.replay import Status
from asgrad.papers.detag import DetagSlack
from asgrad.papers.koloskova import KoloskovaMinibatch, KoloskovaSlowWorker, _is_slowed, _settled
from asgrad.papers.metrics import best_score, judge_ends_lower, mean_square, final_value
from asgrad.papers.verdict import Verdict


def run(norms: list[list[float]], seconds: float = 1.0, diverged: tuple[int, ...] = ()):
    """A run with one list of gradient norms a stepsize, looked at after every step."""
    lanes = np.array(norms).T
    steps = np.arange(len(lanes))
    return SimpleNamespace(
        steps=steps,
        times=seconds * steps,
        gradient_norm=lanes,
        status=[Status.DIVERGED if i in diverged else Status.FINISHED for i in range(len(norms))],
    )


def found(**runs: SimpleNamespace) -> SimpleNamespace:
    """What a comparison of these methods would be, as far as verdicts look at it."""
    return SimpleNamespace(
        runs=lambda panel, method: [run for name, run in runs.items() if name == method],
        panels=[SimpleNamespace(name="")],
        rule=SelectionRule("gradient_norm", "gradient_norm", 0.2),
    )


@pytest.mark.parametrize(
    ("by_step", "by_time", "said"),
    [
        (True, True, "holds"),
        (True, False, "holds by step but not by time"),
        (False, True, "holds by time but not by step"),
        (False, False, "does not hold"),
        (True, None, "holds"),
        (None, False, "does not hold"),
    ],
)
def test_an_outcome_follows_from_both_axes(by_step, by_time, said):
    """One that is not asked about says nothing."""
    assert Verdict("", "", "", by_step, by_time).outcome == said


def test_the_last_fifth_decides_at_the_best_stepsize():
    """Steps 9 and 10 of 10. Of the stepsizes the second is best, the third diverged."""
    falling = [10.0 - step for step in range(11)]
    measured = found(pure=run([[4.0] * 11, falling, [0.1] * 11], diverged=(2,)))
    assert final_value(measured, "", "pure", "steps") == pytest.approx(0.5)
    assert final_value(measured, "", "pure", "steps", share=0.5) == pytest.approx(4.0)  # falling: 5
    assert best_score([run([[1.0, 1.0]], diverged=(0,))], mean_square) == math.inf


def test_one_unlucky_seed_decides_nothing():
    """Medians over three seeds are 2 and 1.5; their means, 2 and 4, would choose the other."""
    seeds = [run([[2.0] * 11, [end] * 11]) for end in (1.0, 1.5, 9.5)]
    measured = found()
    measured.runs = lambda panel, method: seeds if method == "pure" else []
    assert final_value(measured, "", "pure", "times") == 1.5


def test_a_slow_method_may_lead_by_step_and_lag_by_time():
    """Both take ten steps; when the quick one ends, after 10 s, the slow one has taken one."""
    quick = run([[1.0] * 11])
    slow = run([[10.0, 2.0, 1.0, 0.5, 0.4, 0.3, 0.2, 0.1, 0.1, 0.1, 0.1]], seconds=10.0)
    verdict = judge_ends_lower(found(quick=quick, slow=slow), "slow leads", "quick", "slow", 1.25)
    assert verdict.outcome == "holds by step but not by time"
    assert verdict.measured == "by step 10; by time 0.5"
    by_time = judge_ends_lower(
        found(quick=quick, slow=slow), "now", "quick", "slow", 1.25, axes=["times"]
    )
    assert by_time.outcome == "does not hold"
    bounded = judge_ends_lower(found(quick=quick, slow=slow), "a little", "quick", "slow", 1.25, 5.0)
    assert bounded.outcome == "does not hold"  # ten times is too much


def test_where_nobody_gets_anywhere_nothing_can_be_judged():
    """Neither is a hundredth below its start in the end."""
    still = found(high=run([[1.0] * 4]), low=run([[1.0, 1.0, 1.0, 0.995]]))
    assert judge_ends_lower(still, "low leads", "high", "low", 1.25).outcome == "cannot be judged"


@pytest.mark.parametrize(
    ("waited", "went", "said", "enough"),
    [
        (20.0, 10.0, "2", True),
        (10.0, 20.0, "0.5", False),
        (math.inf, 10.0, "over 3", True),
        (math.inf, 30.0, "over 1", True),
        (10.0, math.inf, "under 0.333", False),
        (29.0, math.inf, "under 0.967", None),
        (math.inf, math.inf, "(neither arrives in 30 s)", None),
    ],
)
def test_who_did_not_arrive_would_have_needed_longer_than_the_run(waited, went, said, enough):
    """A run of 30 s says no more of it."""
    assert KoloskovaMinibatch(until_time=30.0)._faster(waited, went) == (said, enough)


@pytest.mark.parametrize(
    ("numbers", "end", "slowed"),
    [
        ([10.0, 99.0, 20.0], 50.0, True),
        ([10.0, 12.0], 50.0, False),
        ([10.0, math.inf], 50.0, True),
        ([10.0, math.inf], 11.0, None),
        ([math.inf, math.inf], 50.0, None),
        ([10.0], 50.0, None),
    ],
)
def test_what_is_slowed_takes_clearly_longer_in_the_last_case_than_in_the_first(
    numbers, end, slowed
):
    assert _is_slowed(numbers, end) is slowed


def test_shorter_runs_are_said_to_be():
    assert KoloskovaMinibatch().shorter == ""
    assert KoloskovaMinibatch(until_time=30.0).shorter == "30 seconds, not 400"


def test_a_run_has_settled_once_it_never_rises_again():
    """Goal 1: the first stays from step 4 on, the second never, the third always did."""
    norms = [[3, 2, 0.5, 2, 0.5, 0.4], [3, 0.5, 0.5, 0.5, 0.5, 2], [1.0] * 6]
    assert _settled(run(norms, 10.0), axis="times", goal=1.0).tolist() == [40, math.inf, 0]


def test_the_mean_that_theorems_bound_leaves_the_last_model_out():
    """x_0, x_1 of two steps: (4 + 1)/2."""
    assert mean_square(run([[2.0, 1.0, 7.0]])).tolist() == [2.5]
    assert mean_square(run([[2.0, 1.0, 7.0]]), steps=1).tolist() == [4.0]


def test_of_two_that_diverged_nothing_can_be_judged():
    both = found(high=run([[1.0, 9.0]], diverged=(0,)), low=run([[1.0, 9.0]], diverged=(0,)))
    assert judge_ends_lower(both, "low leads", "high", "low", 1.25).outcome == "cannot be judged"


def test_cases_stand_in_the_order_in_which_they_are_judged():
    """The last is compared with the first, in whatever order they were asked for."""
    assert KoloskovaSlowWorker(slower=(100, 10, 30)).slower == (10, 30, 100)
    assert DetagSlack(slacks=(0.1, 1.0, 0.5)).slacks == (1.0, 0.5, 0.1)
