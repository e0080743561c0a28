"""Verdicts and their metrics, on curves that can be checked by hand."""

from __future__ import annotations

import math
from types import SimpleNamespace

import numpy as np
import pytest

from asgrad.engine.replay import Status
from asgrad.experiments.comparison.measuring.selection import SelectionRule
from asgrad.experiments.papers.asgrad import AsgradFigure
from asgrad.experiments.papers.detag import DetagSlack, _judge_growing_lead
from asgrad.experiments.papers.harness.final_values import (
    describe_tuning,
    final_values,
    judge_ends_lower,
    mean_square,
    tuned_scores,
)
from asgrad.experiments.papers.koloskova import (
    KoloskovaMinibatch,
    KoloskovaSlowWorker,
    _settling_point,
)
from asgrad.experiments.papers.mixml import _judge_order, _judge_similar
from asgrad.experiments.papers.verdict import (
    OURS,
    PAPER,
    Verdict,
)


def make_run(norms: list[list[float]], seconds: float = 1.0, diverged: tuple[int, ...] = ()):
    """Return a fake replay with one list of gradient norms per stepsize, one norm per step."""
    lanes = np.array(norms).T
    steps = np.arange(len(lanes))
    return SimpleNamespace(
        steps=steps,
        times=seconds * steps,
        gradient_norm=lanes,
        status=[Status.DIVERGED if i in diverged else Status.FINISHED for i in range(len(norms))],
    )


def make_comparison(**runs: SimpleNamespace) -> SimpleNamespace:
    """Return a fake comparison of the given methods, with six equal seeds."""
    return SimpleNamespace(
        runs=lambda scenario, method: [runs[method]] * 6 if method in runs else [],
        scenarios=[SimpleNamespace(name="")],
        rule=SelectionRule("gradient_norm", "gradient_norm", 0.2),
    )


@pytest.mark.parametrize(
    ("by_step", "by_time", "expected"),
    [
        (True, True, "holds"),
        (True, False, "holds by step but not by time"),
        (False, True, "holds by time but not by step"),
        (False, False, "does not hold"),
        (True, None, "holds"),
        (None, False, "does not hold"),
    ],
)
def test_outcome_combines_both_axes(by_step, by_time, expected):
    assert Verdict("", "", "", by_step, by_time).outcome == expected


def test_final_value_uses_last_fifth_at_best_stepsize():
    """The last fifth is steps 9 and 10. The second stepsize is best; the third diverged."""
    falling = [10.0 - step for step in range(11)]
    measured = make_comparison(pure=make_run([[4.0] * 11, falling, [0.1] * 11], diverged=(2,)))
    assert final_values(measured, "", "pure", "steps") == pytest.approx(0.5)
    assert final_values(measured, "", "pure", "steps", fraction=0.5) == pytest.approx(
        4.0
    )  # falling: 5
    assert tuned_scores([make_run([[1.0, 1.0]], diverged=(0,))], mean_square)[0] == math.inf


def test_one_contrary_seed_of_six_is_inconclusive():
    """The median ratio of 2 would meet the rule."""
    ends = {"high": [2.0] * 6, "low": [1.0] * 5 + [2.0], "": []}
    measured = make_comparison()
    measured.runs = lambda _, method: [make_run([[9.0] + [end] * 10]) for end in ends[method]]
    verdict = judge_ends_lower(measured, "", "high", "low", source=OURS)
    assert (verdict.status, verdict.measurements[0].ours) == ("inconclusive", "2 (1 to 2)")


def test_slow_method_leads_by_step_but_not_by_time():
    """When the fast method ends after 10 s, the slow one has taken one step."""
    quick = make_run([[1.0] * 11])
    slow = make_run([[10.0, 2.0, 1.0, 0.5, 0.4, 0.3, 0.2, 0.1, 0.1, 0.1, 0.1]], seconds=10.0)
    verdict = judge_ends_lower(
        make_comparison(quick=quick, slow=slow), "slow leads", "quick", "slow", source=OURS
    )
    assert verdict.outcome == "holds by step but not by time"
    assert verdict.measured == "quick / slow, by step ≥ 1.25: 10; quick / slow, by time ≥ 1.25: 0.5"
    pair = make_comparison(quick=quick, slow=slow)
    of_paper = judge_ends_lower(pair, "", "quick", "slow", source=PAPER)
    assert (of_paper.status, of_paper.measurements[-1].ours) == ("reproduced", "0.5")
    by_time = judge_ends_lower(
        make_comparison(quick=quick, slow=slow), "now", "quick", "slow", source=OURS, axes=["times"]
    )
    assert by_time.outcome == "does not hold"
    bounded = judge_ends_lower(
        make_comparison(quick=quick, slow=slow),
        "a little",
        "quick",
        "slow",
        source=OURS,
        at_most=5.0,
    )
    assert bounded.outcome == "does not hold"  # the ratio of 10 is out of range


def test_no_progress_is_inconclusive():
    """Neither method ends 1% below its initial value."""
    still = make_comparison(high=make_run([[1.0] * 4]), low=make_run([[1.0, 1.0, 1.0, 0.995]]))
    assert (
        judge_ends_lower(still, "low leads", "high", "low", source=OURS).outcome
        == "cannot be judged"
    )


def test_shorter_describes_reduced_length():
    assert KoloskovaMinibatch().shorter == ""
    assert KoloskovaMinibatch(until_time=30.0).shorter == "30 seconds instead of 400"


def test_settling_point():
    """Target 1: the first lane settles at step 4, the second never, the third at once."""
    norms = [[3, 2, 0.5, 2, 0.5, 0.4], [3, 0.5, 0.5, 0.5, 0.5, 2], [1.0] * 6]
    assert _settling_point(make_run(norms, 10.0), axis="times", goal=1.0).tolist() == [
        40,
        math.inf,
        0,
    ]


def test_mean_square_excludes_last_model():
    """Two steps use x_0 and x_1: (4 + 1)/2."""
    assert mean_square(make_run([[2.0, 1.0, 7.0]])).tolist() == [2.5]
    assert mean_square(make_run([[2.0, 1.0, 7.0]]), steps=1).tolist() == [4.0]


def test_two_diverged_methods_are_inconclusive():
    both = make_comparison(
        high=make_run([[1.0, 9.0]], diverged=(0,)), low=make_run([[1.0, 9.0]], diverged=(0,))
    )
    assert (
        judge_ends_lower(both, "low leads", "high", "low", source=OURS).outcome
        == "cannot be judged"
    )


def test_scenarios_are_sorted():
    assert KoloskovaSlowWorker(slower=(100, 10, 30)).slower == (10, 30, 100)
    assert DetagSlack(slacks=(0.1, 1.0, 0.5)).slacks == (1.0, 0.5, 0.1)


@pytest.mark.parametrize(
    ("by_step", "by_time", "partial", "expected"),
    [
        (True, None, True, "reproduced"),
        (True, False, False, "partly reproduced"),
        (False, False, True, "partly reproduced"),
        (False, None, False, "not reproduced in our setting"),
        (None, None, False, "inconclusive"),
    ],
)
def test_status(by_step, by_time, partial, expected):
    assert Verdict("", "", "", by_step, by_time, partial=partial).status == expected


def judge_asgrad(pure, random, shuffled, dim=300):
    """Return the statuses of AsGrad's claims for methods that stall at the given norms."""
    levels = {"pure": pure, "random": random, "shuffled": shuffled}
    runs = {name: make_run([[1.0] + [level] * 10]) for name, level in levels.items()}
    question = {"problem": SimpleNamespace(dim=dim)}
    conclusion = AsgradFigure().conclude(make_comparison(**runs), question)
    return [verdict.status for verdict in conclusion.verdicts]


@pytest.mark.parametrize(
    ("factor", "expected"),
    [(5, "reproduced"), (3.5, "partly reproduced"), (1, "not reproduced in our setting")],
)
def test_gain_is_judged_against_the_figure(factor, expected):
    assert judge_asgrad(0.1, 0.01, 0.01 / factor) == ["reproduced", "reproduced", expected]


@pytest.mark.parametrize(("factor", "text"), [(6, "does not reach it"), (11, "reaches it in 1 of")])
def test_note_on_the_factor_of_the_text(factor, text):
    comparison = make_levels(pure=50, random=factor, shuffled=1)
    (note,) = AsgradFigure().conclude(comparison, {"problem": SimpleNamespace(dim=300)}).notes
    assert text in note


def test_stall_level_is_lower_on_phishing():
    assert judge_asgrad(0.01, 1e-3, 1e-4, dim=68)[0] == "reproduced"
    assert judge_asgrad(0.01, 1e-3, 1e-4, dim=300)[0] == "not reproduced in our setting"


def make_levels(**levels: float) -> SimpleNamespace:
    """Return a fake comparison of methods that fall from 99 to the given levels."""
    return make_comparison(**{name: make_run([[99.0] + [x] * 10]) for name, x in levels.items()})


@pytest.mark.parametrize(
    ("fast", "slow", "outcome"),
    [(1, 2, "holds"), (2, 2, "does not hold"), (0.2, 0.5, "does not hold")],
)
def test_growing_lead_needs_both_lead_and_growth(fast, slow, outcome):
    measured = make_levels()
    scenarios = {"": make_levels(d2=fast, detag=1), "slow": make_levels(d2=slow, detag=1)}
    measured.runs = lambda scenario, method: scenarios[scenario].runs("", method)
    assert _judge_growing_lead(measured, "d2", "", "slow").outcome == outcome
    assert _judge_growing_lead(measured, "d2", "", "").status == "inconclusive"


def test_mixing_time_claims():
    """One swap among four ranks gives the correlation 1 − 6 · 2/(4 · 15)."""
    measured, times = make_levels(a=1, b=3, c=2, d=4), {"a": 1, "b": 16, "c": 24, "d": 50}
    assert _judge_order(measured, "", times).measurements[0].ours == "0.8"
    assert _judge_similar(measured, times).measurements[0].ours == "1.5"


def test_note_names_edges_and_divergence():
    def describe(*rows):
        names = "method", "scenario", "stepsize", "edge"
        lines = [SimpleNamespace(**dict(zip(names, row, strict=True))) for row in rows]
        return describe_tuning(SimpleNamespace(lines=lines, scenarios=["a", "b"]))

    tuned = "sync", "a", 0.5, ""
    failed = ("sync", "b", 1, "largest"), ("pure", "a", 0.1, "smallest"), ("pure", "b", np.nan, "")
    assert describe(tuned) == []
    (note,) = describe(tuned, *failed)
    assert note == "the best stepsize may lie outside the grid for sync (b), pure"
