"""The short form of verdicts."""

import math

import pytest

from asgrad import papers
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.reproduce import _describe_substitute
from asgrad.experiments.papers.summary import format_verdict, summarize
from asgrad.experiments.papers.verdict import OURS, PAPER, Verdict, check, judge, measurement_rows


def make_verdict(estimates, **options):
    checks = check("gain", dict(zip("abc", estimates, strict=False)), at_least=2, **options)
    return judge("it gains", checks, "medians", source=PAPER)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([3], "3"),
        ([10, 9, 100], "9 to 100"),
        ([-1, -2e-5, -3], "-3 to -2e-05"),
        ([4, 3], "3 (b) to 4 (a)"),
        ([1e9, 5, 2000], "5 to > 10⁶"),
        ([math.inf, 1e9, -math.inf], "-∞ to ∞"),
        ([1, math.nan, 2], "1 (a), n/a (b), 2 (c)"),
        ([Estimate(0.5, (0, 0.7), "≤"), 1, Estimate(3, (3, math.inf), "≥")], "≤ 0.5 to ≥ 3"),
    ],
)
def test_range_over_scenarios(values, expected):
    estimates = [x if isinstance(x, Estimate) else Estimate.exact(x) for x in values]
    (entry,) = summarize(measurement_rows([make_verdict(estimates)]))
    assert entry.quantities[0].ours == expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [([0.5], "0.5×"), ([3, 2, math.inf], "2× to ∞"), ([2, math.nan], "2× (a), n/a (b)")],
)
def test_ratio_does_not_read_like_a_loss(values, expected):
    estimates = dict(zip("abc", map(Estimate.exact, values), strict=False))
    verdict = judge("it helps", check("loss, x / y", estimates, at_least=1), "", source=OURS)
    assert format_verdict(verdict).endswith(f"loss, x / y: {expected}")


def test_thresholds_and_scenarios_are_verbose():
    estimates = [Estimate(x, (x - 1, x + 1)) for x in (5, 3, 4)]
    verdict = make_verdict(estimates, at_most=9, paper="4")
    short = [
        "Claim of the paper: it gains",
        "  Verdict: reproduced, on iris instead of w7a",
        "  gain: paper 4; ours 3 to 5",
    ]
    assert format_verdict(verdict, "iris instead of w7a").splitlines() == short
    assert format_verdict(verdict, verbose=True).splitlines()[3:] == [
        "    threshold: ≥ 2 and ≤ 9",
        "    a: 5 (4 to 6)",
        "    b: 3 (2 to 4)",
        "    c: 4 (3 to 5)",
        "  Rule: medians",
    ]


@pytest.mark.parametrize(
    ("experiment", "data", "expected"),
    [
        (papers.AsgradFigure, None, "breast-cancer instead of w7a"),
        (papers.AsgradFigure, "w7a/a9a.svm", "a9a.svm instead of w7a"),
        (papers.AsgradFigure, "data/w7a.svm", ""),
        (papers.AsgradFigure, "phishing.svm", ""),
        (papers.ErrorFeedback, "data/FashionMNIST/", ""),
        (papers.KoloskovaClients, None, ""),
    ],
)
def test_substitute_data(experiment, data, expected):
    assert _describe_substitute(experiment(), data) == expected


def test_long_verdict_without_measurements_is_wrapped():
    text = format_verdict(Verdict("word " * 50, "3 of 4", "", True, source=OURS))
    assert text.startswith("Our claim: word")
    assert text.endswith("Verdict: holds\n  measured: 3 of 4")
    assert max(map(len, text.splitlines())) <= 100
