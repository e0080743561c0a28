"""The advice that only networks get."""

import pytest

import asgrad as ag
from asgrad.experiments.advice.trial_run import describe_longer_run
from asgrad.experiments.advice.tuning import TimeToTarget
from asgrad.problems import ConvNet, Perceptron
from asgrad.times import parse_times


@pytest.mark.parametrize(("kind", "option"), [(Perceptron, "--hidden"), (ConvNet, "--channels")])
def test_hint_names_the_option_that_widens_the_network(kind, option):
    best, times = TimeToTarget("sync", 0.1, 2, 2, 2, 1), parse_times("test", "fixed:1,3")
    (text,) = describe_longer_run(best, times, kind("digits", n_workers=2), 2)
    assert f"wider ones ({option})" in text


@pytest.mark.parametrize(
    ("target", "is_noted"), [(2.25, True), pytest.param(2.0, False, marks=pytest.mark.long)]
)
def test_target_that_guessing_reaches_is_noted(target, is_noted):
    problem = Perceptron("digits", hidden=(8,), n_workers=2, gradient_norm=False)
    advice = ag.advise("fixed:1,3", problem, target, stepsizes=[0.3], threads=1)
    assert " ".join(str(advice).split()).count("has a loss of 2.302") == is_noted
