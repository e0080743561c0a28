"""Stepsizes and rates of the methods, against the papers' formulas computed by hand."""

from __future__ import annotations

from dataclasses import replace
from math import exp, sqrt

import numpy as np
import pytest

import asgrad as ag
from asgrad import methods, stepsizes
from asgrad._base.catalog import catalogue
from asgrad.methods.theorems import GRADIENT
from asgrad.methods.theorems.formulas import format_formula
from asgrad.theorems import Constants, Theorem

# L = 2, σ² = 9, ζ² = 4, G = 5, F0 = 3; T = 600 steps of n = 4 workers; τ_max = 9, τ_C = 4.
# a = L F0/T = 1/100.
CONSTANTS = Constants(
    smoothness=2, variance=9, heterogeneity=4, gradient_bound=5, f_start=4, f_star=1
)
IID = CONSTANTS.replace(heterogeneity=0)
A = 0.01


@pytest.fixture(scope="module")
def summary():
    summary = ag.simulate("pure", "linear", n_workers=4, steps=10, record=False)
    return replace(summary, tau_max=9, tau_c=4)


@pytest.mark.parametrize(
    ("method", "stepsizes", "rates"),
    [
        # √(τ_max τ_C) = 6
        (methods.Pure(), [1 / 12, 1 / 240, sqrt(3 / 10800)], [A * 6, sqrt(A * 9), 4]),
        (
            methods.Pure(wait=4),  # √(b τ_max τ_C) = 12, √(τ_max τ_C/b) = 3
            [1 / 12, 4 / 480, sqrt(12 / 10800)],
            [A * 3, sqrt(A * 9 / 4), 4],
        ),
        (
            methods.Random(),
            [1 / 240, sqrt(3 / 10800), sqrt(3 / 4800), (3 / (4 * 16 * 25 * 600)) ** (1 / 3)],
            [A * 4, sqrt(A * 9), sqrt(A * 4), (A * 4 * 5) ** (2 / 3)],
        ),
        (
            methods.Random(wait=2),
            [2 / 240, sqrt(6 / 10800), sqrt(6 / 4800), (12 / (4 * 16 * 25 * 600)) ** (1 / 3)],
            [A * 4, sqrt(A * 9 / 2), sqrt(A * 4 / 2), (A * 4 * 5 / 2) ** (2 / 3)],
        ),
        (
            methods.Shuffled(),
            [1 / 240, sqrt(3 / 10800), (3 / (4 * 4 * 4 * 600)) ** (1 / 3),
             (3 / (4 * 16 * 25 * 600)) ** (1 / 3)],
            [A * 4, sqrt(A * 9), (A * 2 * 2) ** (2 / 3), (A * 5 * 4) ** (2 / 3)],
        ),
        (methods.Minibatch(batch=2), [1 / 40, sqrt(6 / 4800)], [A, sqrt(A * 4 / 2)]),
        (
            methods.Reshuffling(),
            [1 / 160, (3 / (4 * 4 * 4 * 600)) ** (1 / 3)],
            [A * 4, (A * 2 * 2) ** (2 / 3)],
        ),
    ],
    ids=lambda item: item.label if isinstance(item, methods.AnyMethod) else "",
)  # fmt: skip
def test_asgrad_table_1(method, stepsizes, rates, summary):
    """The second theorem of each method is the paper's."""
    symbols = method._symbols(CONSTANTS, 600, summary)
    table = method.theorems[1]
    assert "Table 1" in table.source
    tuned = table.tuned(symbols)
    assert [term.value for term in tuned.terms] == pytest.approx(stepsizes)
    assert float(tuned) == pytest.approx(min(stepsizes))
    bound = table.bound(symbols)
    assert [term.value for term in bound.terms] == pytest.approx(rates)
    assert float(bound) == pytest.approx(sum(rates))


def test_pure_with_bounded_gradients(summary):
    symbols = methods.Pure()._symbols(CONSTANTS, 600, summary)
    table = methods.Pure.theorems[2]
    drift = (3 / (4 * 16 * 25 * 600)) ** (1 / 3)
    actual = [term.value for term in table.tuned(symbols).terms]
    assert actual == pytest.approx([1 / 240, sqrt(3 / 10800), drift])
    actual = [term.value for term in table.bound(symbols).terms]
    assert actual == pytest.approx([A * 4, sqrt(A * 9), 0.2 ** (2 / 3), 4])


def test_random_assignment_on_non_iid_data(summary):
    """Koloskova et al.: only the delays of heterogeneous workers multiply ζ². γ = 1/200, b = 2: L γ
    = 1/100, τ_C/b = 2, M = 1, 1 + τ_C/(bT) = 301/300, mean ζ_i² = 1.
    """
    method = methods.Random(wait=2)
    for odd, weighted in ((0, 1.0), (3, 7.0)):  # mean ζ_i² τ_i
        apart = np.where(np.arange(4) == odd, 4.0, 0.0)
        known = replace(CONSTANTS, heterogeneities=apart)
        run = replace(summary, worker_delays=np.array([1.0, 2.0, 3.0, 7.0]))
        theorem = method.theorems[2]
        bound = theorem.bound(method._symbols(known, 600, run), 1 / 200)
        actual = {term.name: term.value for term in bound.terms}
        assert actual == pytest.approx(
            {
                "speed": 12 / 3,
                "noise": 0.02 * 301 / 300 * 10 / 2,
                "delay": 2e-4 * 9 / 2,
                "heterogeneity": 4e-4 * 301 / 300 * weighted,
            }
        )
        assert bound.conditions[0].left == pytest.approx(0.02 + 4e-4 * 9)


def test_mishchenko_on_convex_f(summary, error_line):
    """L = 2, σ² = 9, R_0 = 5, T = 600, n = τ_C = 4; γ = 1/100, so that 4Lγτ_C = 0.32."""
    known = IID.replace(distance=5, strong_convexity=0.5)
    rule = stepsizes.Mishchenko("convex")
    bound = rule.theorems[3].bound(rule._symbols(known, 600, summary), 0.01)
    terms = [25 * 1.32 / 12, 0.045, 2 * 1e-4 * 3 * 9]
    assert [term.value for term in bound.terms] == pytest.approx(terms)
    assert bound.own_stepsize == pytest.approx(5 / (3 * sqrt(600)))
    assert bound.own_stepsize <= 1 / (2 * 7)

    assert rule.rate(known, 600, summary, 0.01) == bound
    (other,) = rule.rates(known, 600, summary, 0.01, bounds=GRADIENT)
    assert "non-convex" in other.theorem.source

    rule = stepsizes.Mishchenko("strongly-convex", strong_convexity=0.5)
    bound = rule.rate(known, 600, summary, 0.01)
    slowdown = 1.32 * exp(0.5 * 4 / (4 * 4 * 2))
    terms = [25 * exp(-0.5 * 6 / (2 * slowdown)), 2 * 0.01 * 9 / 0.5, 5 * 4e-4 * 3 * 9 / 0.5]
    assert [term.value for term in bound.terms] == pytest.approx(terms)
    assert bound.holds
    noiseless = rule.theory_stepsize(known.replace(variance=0), 600, summary)
    assert float(noiseless) == pytest.approx(1 / (2 * 19))
    assert not rule.rate(known.replace(strong_convexity=0.4), 600, summary, 0.01).holds
    text = error_line(lambda: rule.rates(known, 600, summary, bounds=GRADIENT))
    assert text == "Mishchenko: none of its theorems bounds mean ‖∇f(x_t)‖²."


@pytest.mark.parametrize(
    ("method", "variance"),
    [
        (methods.Sync(), 9 / 4),
        (methods.MSync(m=3), 3),
        (methods.Rennala(batch=18), 0.5),
        (methods.Malenia(batch=18), 0.5),
        (methods.ATA(batch=18), 0.5),
        (methods.Minibatch(batch=4), 9 / 4),
        (methods.Reshuffling(), 9),
    ],
    ids=lambda item: item.label if isinstance(item, methods.AnyMethod) else "",
)
def test_zero_delay_matches_ghadimi_lan(method, variance, summary):
    """γ = min{1/L, √(2F0/(LvT))}; 2F0/(γT) + Lγv."""
    stepsize = min(1 / 2, sqrt(6 / (2 * variance * 600)))
    tuned = method.theory_stepsize(IID, 600, summary)
    assert float(tuned) == pytest.approx(stepsize)
    assert tuned.holds
    rate = method.rate(IID, 600, summary)
    assert [t.value for t in rate.terms] == pytest.approx(
        [6 / (stepsize * 600), 2 * stepsize * variance]
    )
    other = method.rate(IID, 600, summary, stepsize=0.1)
    assert [t.value for t in other.terms] == pytest.approx([6 / 60, 0.2 * variance])
    assert not method.rate(IID, 600, summary, stepsize=0.51).holds


def test_minibatch_variance_includes_worker_sampling(summary):
    """v = σ²/b + (ζ²/b)(n − b)/(n − 1): the variance of a mean drawn without replacement."""
    rate = methods.Minibatch(batch=2).rate(CONSTANTS, 600, summary, stepsize=0.1)
    assert rate.terms[1].value == pytest.approx(0.2 * (9 / 2 + 4 / 2 * 2 / 3))


@pytest.mark.parametrize("max_delay", [1, 2, 8, 100])
@pytest.mark.parametrize("n_steps", [10, 10**4, 10**7])
def test_ringmaster_matches_birch_sgd_bound(max_delay, n_steps, summary):
    """K >= 4(R + 1)LF0/ε + 8σ²LF0/ε², R the largest delay, gives ε <= 4(R + 1)a + √(8aσ²)."""
    a = 2 * 3 / n_steps
    birch = 4 * max_delay * a + sqrt(8 * a * 9)
    many = replace(summary, tau_c=1000)  # at low concurrency our bound is tighter than Birch SGD's
    bound = methods.Ringmaster(max_delay=max_delay).rate(IID, n_steps, many)
    assert bound.holds
    assert 0.3 * birch < float(bound) < 1.25 * birch


@pytest.mark.parametrize("max_delay", [1, 2, 7, 50])
@pytest.mark.parametrize("accuracy", [100.0, 1.0, 1e-3])
def test_stepsizes_for_target_accuracy(max_delay, accuracy, summary):
    """Ringmaster with γ = min{1/(2RL), ε/(4Lσ²)} and Rennala with γ = min{1/L, εS/(2Lσ²)} reach ε
    after 4F0/(γε) steps.
    """
    many = replace(summary, tau_c=1000)
    for method, stepsize in (
        (methods.Ringmaster(max_delay=max_delay), min(1 / (4 * max_delay), accuracy / 72)),
        (methods.Rennala(batch=max_delay), min(1 / 2, accuracy * max_delay / 36)),
    ):
        n_steps = int(12 / (stepsize * accuracy)) + 1
        bound = method.rate(IID, n_steps, many, stepsize)
        assert bound.holds
        assert bound.value <= accuracy * (1 + 1e-12)


def test_steps_to_accuracy(summary):
    """Sync without noise: γ = 1/L, and 2LF0/T <= ε from T = 12/ε on."""
    noiseless = CONSTANTS.replace(variance=0)
    assert methods.Sync().steps_to(0.5, noiseless, summary) == 24
    assert methods.Sync().steps_to(12.5, noiseless, summary) == 1
    assert methods.Pure().steps_to(3.9, CONSTANTS, summary) == float("inf")  # ζ² = 4


def test_stepsize_is_zero_at_minimum(summary):
    """With noisy gradients, any step from the minimum only increases the bound."""
    at_minimum = IID.replace(f_start=1.0, f_star=1.0 + 1e-12)  # within the rounding error of f*
    assert at_minimum.gap == 0
    for holder in (methods.Sync(), stepsizes.Koloskova()):
        assert float(holder.theory_stepsize(at_minimum, 100, summary)) == 0
        bound = holder.rate(at_minimum, 100, summary)
        assert bound.holds
        assert bound.value == 0
        assert holder.steps_to(1e-9, at_minimum, summary) == 1


def test_tightest_theorem_is_chosen(summary):
    homogeneous = methods.Pure().rate(IID, 600, summary)
    assert not homogeneous.theorem.up_to_constants
    apart = methods.Pure().rate(CONSTANTS, 600, summary)
    assert apart.theorem.up_to_constants
    assert apart.dominant.name == "heterogeneity"
    assert apart.dominant.value == 4
    stepsize = methods.Pure().theory_stepsize(CONSTANTS, 600, summary)
    assert stepsize.dominant.name == "delay"
    assert "Table 1" in str(stepsize)


def test_every_method_has_a_theorem(summary, error_line):
    noiseless = IID.replace(variance=0)
    for name, cls in catalogue(methods).items():
        method, run = cls(), summary
        if name in ("aced", "ca2fl", "rescaled", "rounds"):  # none has been derived for these
            assert "no theorem" in error_line(lambda m=method: m.rate(noiseless, 600, summary))
            continue
        if name == "mindflayer":  # these need a full trace
            text = error_line(lambda: methods.MindFlayer().rate(noiseless, 600, summary))
            assert "got a Summary; pass the trace" in text
            run = ag.simulate(method, "linear", n_workers=4, steps=10)
        assert method.rate(noiseless, 600, run).holds, name
        assert 0 < float(method.theory_stepsize(noiseless, 600, run)) <= 0.5


def test_method_without_theorem_raises(summary, error_line):
    class Mine(methods.Pure):
        theorems = ()

    assert "no theorem is available" in error_line(lambda: Mine().rate(IID, 600, summary))


@pytest.mark.filterwarnings("ignore:.*no gradient arrived")
def test_mindflayer_rate_uses_step_weights(error_line):
    """Workers of 1 and 2 s, both allotted 1.5 s, B = 4, p_i = ½: gradients at 1, 2 and 3 s.

    Each weighs 1/(4/2), a step 3/2: γ <= 1/(3/2 · 2), and with γ = 1/10, T = 600 the bound is
    6/(3/2 · 60) + 1/5 · ½ · 9.
    """
    method = methods.MindFlayer(allotted=1.5, trials=4, success=0.5)
    trace = ag.simulate(method, ag.times.Fixed((1.0, 2.0)), n_workers=2, steps=5)
    rate = method.rate(IID, 600, trace, 0.1)
    assert [term.value for term in rate.terms] == pytest.approx([6 / 90, 0.9])
    assert float(method.theory_stepsize(IID.replace(variance=0), 600, trace)) == pytest.approx(
        1 / 3
    )
    never = ag.simulate(method, "fixed:scale=9", n_workers=2, until_time=9)
    assert "in time" in error_line(lambda: method.rate(IID, 600, never))


def test_missing_constant_error_has_hint(summary, error_line):
    text = error_line(lambda: methods.Sync().rate(Constants(smoothness=1), 10, summary))
    assert "constants.replace(" in text
    assert "estimate_constants" in error_line(lambda: methods.Sync().rate(None, 10, summary))


def test_user_defined_theorem(summary):
    class Mine(methods.Pure):
        theorems = (Theorem("mine", {"speed": "1 / (L * wait)"}, {"speed": "F0 / (γ * T)"}),)

        def symbols(self, n_workers):
            return {"wait": self.wait}

    assert float(Mine(wait=2).theory_stepsize(CONSTANTS, 600, summary)) == 0.25
    assert float(Mine(wait=2).rate(CONSTANTS, 600, summary)) == pytest.approx(3 / (0.25 * 600))


def test_promise_is_accepted_as_stepsize():
    problem = ag.problems.Tridiagonal(8, n_workers=2)
    trace = ag.simulate("pure", "linear", n_workers=2, steps=20)
    stepsize = methods.Pure().theory_stepsize(ag.theory.estimate_constants(problem), 20, trace)
    assert ag.replay(trace, problem, stepsize).stepsizes == [stepsize.value]


def test_formulas_display_in_mathematical_notation():
    assert format_formula("2 * L * sqrt(b)**2 <= (a * G)**(2/3)") == "2 L √(b)² ≤ (a G)^(2/3)"
