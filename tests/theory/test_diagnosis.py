"""`diagnose` on runs that are built to have one cause each, and its counterfactuals."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.theory import diagnose
from asgrad.theory.counterfactuals import Variant, remove_cause

pytestmark = pytest.mark.slow

SPECTRUM = np.linspace(0.2, 1.0, 20)


def build(cause, seed, recipe="pure", steps=2000):
    """Return a run with a little of every cause, and much of one."""
    heterogeneity = 1.0 if cause == "heterogeneity" else 1e-3
    noise = 1.0 if cause == "noise" else 1e-3
    problem = ag.problems.Quadratic(
        SPECTRUM, n_workers=8, heterogeneity=heterogeneity, noise=noise, seed=seed
    )
    times = ag.times.Fixed((1.0,) * 7 + (0.13 * steps,)) if cause == "staleness" else "linear"
    trace = ag.simulate(recipe, times, n_workers=8, steps=steps, seed=seed)
    return trace, problem, 0.1 if cause == "staleness" else 0.03


@pytest.mark.parametrize("steps", [2000, 6000])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("cause", "remedies"),
    [
        ("heterogeneity", {"`ace`": "ace", "`shuffled`": "shuffled"}),
        ("noise", {"decaying stepsize": "pure+linear-decay:{}"}),
        ("staleness", {"`+koloskova:scale`": "pure+koloskova:scale"}),
    ],
)
def test_names_the_cause_and_its_suggestion_helps(cause, remedies, seed, steps):
    diagnosis = diagnose(*build(cause, seed, steps=steps))
    assert diagnosis.cause == cause
    assert str(diagnosis).startswith(f"{cause.capitalize()} limits this run: with")
    for words, recipe in remedies.items():
        assert words in diagnosis.suggestion
        better = diagnose(*build(cause, seed, recipe.format(steps), steps))
        assert better.value < diagnosis.value / 1.5


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("cause", "split", "batch", "stepsize"),
    [("heterogeneity", "label", 32, 0.1), ("noise", "shared", 1, 0.05)],
)
def test_names_the_cause_on_data(cause, split, batch, stepsize, seed):
    problem = ag.problems.Softmax("digits", n_workers=10, split=split, batch=batch)
    trace = ag.simulate("pure", "linear", n_workers=10, steps=1200, seed=seed)
    assert diagnose(trace, problem, stepsize).cause == cause


def test_values_match_closed_forms():
    """Pure assignment converges to the speed-weighted optimum, where ∇f = (2b₀ + b₁)/3 − b."""
    problem = ag.problems.Quadratic([1.0], n_workers=2, heterogeneity=1.0)
    trace = ag.simulate("pure", ag.times.Fixed((1.0, 2.0)), n_workers=2, steps=6000)
    diagnosis, (first, second) = diagnose(trace, problem, 0.005), problem.vectors[:, 0]
    assert diagnosis.value == pytest.approx(abs(first - second) / 6, rel=0.02)
    assert diagnosis.without.keys() == {"staleness", "heterogeneity"}
    assert diagnosis.without["heterogeneity"] < 1e-9


def test_run_without_staleness_is_gradient_descent():
    problem = ag.problems.Quadratic([1.0], n_workers=4)
    trace = ag.simulate("pure", "linear", n_workers=4, steps=20)
    fresh = remove_cause(Variant(trace, problem), "staleness").trace
    norms = ag.replay(fresh, problem, 0.1).gradient_norm[:, 0]
    np.testing.assert_allclose(norms, norms[0] * 0.9 ** np.arange(21))


def test_delays_that_make_a_run_diverge():
    trace = ag.simulate("pure", "fixed", n_workers=8, steps=2000)
    diagnosis = diagnose(trace, ag.problems.Quadratic(SPECTRUM, n_workers=8), 0.5)
    assert str(diagnosis) == (
        "Staleness limits this run: without staleness it would not diverge. Try a smaller stepsize."
    )
    too_large = diagnose(trace, ag.problems.Quadratic(SPECTRUM, n_workers=8), 3.0)
    assert too_large.cause is None
    assert str(too_large).startswith("This run diverges, but not because of")


def test_short_run_has_no_cause():
    trace, problem, _ = build("noise", 0, steps=100)
    assert str(diagnose(trace, problem, 1e-4)) == (
        "This run is not limited by noise, staleness or heterogeneity. Try more steps or another "
        "stepsize."
    )


def test_run_that_starts_at_the_minimum():
    problem = ag.problems.Quadratic([1.0], n_workers=4, noise=1.0)
    problem = ag.problems.Quadratic([1.0], n_workers=4, noise=1.0, x0=problem.vectors[0])
    diagnosis = diagnose(
        ag.simulate("pure+cosine:600", "linear", n_workers=4, steps=300), problem, 0.05
    )
    assert (diagnosis.cause, diagnosis.suggestion) == ("noise", "Try larger batches.")


def test_two_equal_causes():
    problem = ag.problems.Quadratic(SPECTRUM, n_workers=8, heterogeneity=0.28, noise=1.0)
    trace = ag.simulate("pure", "linear", n_workers=8, steps=3000)
    diagnosis = diagnose(trace, problem, 0.02, seeds=6)
    assert diagnosis.cause is None
    assert diagnosis.conclusion.startswith("No single cause dominates")


def test_converged_run():
    trace = ag.simulate("pure", "linear", n_workers=2, steps=2000)
    diagnosis = diagnose(trace, ag.problems.Quadratic([1.0], n_workers=2), 0.2)
    assert str(diagnosis) == "Nothing limits this run: it converges to rounding error."


@pytest.mark.parametrize(
    ("recipe", "reason"), [("ace", "reuses old gradients"), ("d-psgd", "its own model")]
)
def test_says_when_a_counterfactual_does_not_apply(recipe, reason):
    diagnosis = diagnose(*build("noise", 0, recipe))
    assert diagnosis.cause == "noise"
    assert "Staleness is not tested: " in str(diagnosis)
    assert reason in diagnosis.untested["staleness"]


class Centers(ag.problems.Problem):
    """f_i(x) = (x − i)²/2, with a little noise."""

    n_workers, dim = 2, 1

    def gradient(self, x, worker, draw=0, rng=None):
        return x - worker + 0.01 * rng.standard_normal()

    def loss(self, x):
        return float((x[0] - 0.5) ** 2 / 2)

    def full_gradient(self, x):
        return x - 0.5


class KnownCenters(Centers):
    def local_gradient(self, x, worker):
        return x - worker


def test_users_problem_needs_local_gradients():
    trace = ag.simulate("pure", ag.times.Fixed((1.0, 4.0)), n_workers=2, steps=300)
    assert diagnose(trace, KnownCenters(), 0.05).cause == "heterogeneity"
    unknown = diagnose(trace, Centers(), 0.05)
    assert unknown.conclusion == "This run is not limited by staleness."
    assert unknown.untested.keys() == {"noise", "heterogeneity"}


@pytest.mark.parametrize(
    "kind", ["linear", "perceptron", pytest.param("torch", marks=pytest.mark.slow)]
)
def test_exact_pooled_gradient_is_the_full_gradient(kind):
    options = {"n_workers": 3, "split": "label", "batch": 8}  # three shards of 599 samples
    if kind == "torch":
        problem = pytest.importorskip("asgrad.problems.networks").digits_mlp(**options)
    else:
        problem = {"linear": ag.problems.Softmax, "perceptron": ag.problems.Perceptron}[kind](
            "digits", **options
        )
    x = np.asarray(problem.x0, np.float64)
    before = problem.gradient(x, 1)
    exact = problem.with_pooled_data().with_less_noise(1000)
    np.testing.assert_allclose(exact.gradient(x, 1), problem.full_gradient(x), atol=1e-3)
    local = problem.local_gradient(x, 1)
    larger = problem.with_less_noise(16).gradient(x, 1)
    assert 0 < np.linalg.norm(larger - local) < np.linalg.norm(before - local) / 2
    np.testing.assert_array_equal(problem.gradient(x, 1), before)


def test_certificate_gives_exact_expectation_and_marks_vacuous_bounds():
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=3, noise=1.0)
    trace = ag.simulate("pure", "linear", n_workers=3, steps=300)
    good = ag.theory.certify(trace, problem, 0.03, seeds=range(200), along=False)
    assert good.expected == pytest.approx(good.measured, abs=4 * good.error)
    assert f"exact expectation: {good.expected:.4g}" in str(good)
    assert good.initial == pytest.approx(np.square(problem.vectors[0]).sum())
    idle = ag.theory.certify(trace, problem, 1e-5, along=False)
    assert [run.is_vacuous(run.rates[0]) for run in (good, idle)] == [False, True]
    assert "The bound is vacuous" in str(idle)
