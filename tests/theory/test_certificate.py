"""Certificates, checked on quadratics whose constants are known in closed form."""

from __future__ import annotations

import pickle
from collections import defaultdict
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad import theory
from asgrad.methods.theorems import DRAWN, LAST, smooth
from asgrad.theory.certificate_builder import ARRIVALS, ASSIGNMENTS
from asgrad.theory.certify import theoretical_bounds
from asgrad.theory.iterates import StepIntervals

pytestmark = pytest.mark.slow

METHODS = [
    "pure", "pure:wait=2", "random", "random:wait=2", "random:concurrency=12,wait=3",
    "shuffled", "shuffled:once=true", "minibatch",
    "reshuffling", "buffered:size=3", "ringmaster:max_delay=3", "ringmaster:max_delay=1",
    "rennala", "malenia", "sync", "m-sync", "ata", "ace", "ringleader",
    "pure+koloskova", "random+koloskova:stale=drop", "pure+mishchenko", "pure:wait=2+mishchenko",
    "pure+mishchenko:setting=nonconvex", "pure+mishchenko:setting=heterogeneous",
    "pure+mishchenko:setting=convex", "random+mishchenko:setting=convex",
    "pure+mishchenko:setting=strongly-convex,strong_convexity=0.01",
    "local-sgd:n=6,least=2", "local-sgd:n=6,least=2+local-steps:stepsize=0.01",
    "mindflayer:allotted=5,trials=12", "mindflayer:allotted=5,trials=6,success=0.6",
]  # fmt: skip
TIMES = ["fixed", "linear", "exponential:sqrt", "pareto:scale=linear", "stragglers"]


def random_case(seed: int) -> tuple[ag.Trace, ag.Problem]:
    """Return a short or longer run of some method on a random quadratic."""
    rng = np.random.default_rng(seed)
    n_workers = int(rng.integers(2, 9))
    problem = ag.problems.Quadratic(
        rng.uniform(0.1, 9) * rng.choice([1.0, 0.9, 0.1, 0.01], size=rng.integers(1, 5)),
        n_workers=n_workers,
        heterogeneity=rng.choice([0, 0, 0.1, 3]),
        noise=rng.choice([0, 0, 0.3, 3]),
        x0=rng.choice(["zeros", "normal"]),
        seed=seed,
    )
    steps = int(rng.choice([1, 3, 20, 100, 300]))
    trace = ag.simulate(
        METHODS[seed % len(METHODS)], rng.choice(TIMES), n_workers=n_workers, steps=steps, seed=seed
    )
    return trace, problem


def check_bounds(seeds: range) -> dict[str, float]:
    """Assert that no random run violates a bound; return each theorem's smallest slack."""
    least: dict[str, float] = defaultdict(lambda: np.inf)
    for seed in seeds:
        trace, problem = random_case(seed)
        constants = theory.estimate_constants(problem)
        noises = range(12) if problem.noise else None
        stepsizes = set()
        for known in (constants, constants.replace(variance=0)):  # without noise: the largest
            tried = theory.certify(trace, problem, 1e-9, constants=known, trace_bound=False)
            stepsizes |= {rate.own_stepsize for rate in tried.rates}
        for stepsize in stepsizes:
            certificate = theory.certify(
                trace, problem, stepsize, constants=constants, seeds=noises
            )
            assert not certificate.violated, (seed, stepsize, str(certificate))
            for rate in certificate.rates:
                if rate.holds and not rate.theorem.up_to_constants:
                    source = rate.theorem.source
                    least[source] = min(least[source], certificate.slack(rate))
    return dict(least)


def test_bounds_hold_on_random_runs():
    actual = check_bounds(range(len(METHODS)))
    assert {ARRIVALS.source, ASSIGNMENTS.source} < actual.keys()
    assert sum("constants from docs" in source for source in actual) == 7


def test_bound_below_rounding_error_is_not_violated():
    """The bound on f − f* is 5e-17."""
    assert min(check_bounds(range(2027, 2028)).values()) >= 1


@pytest.mark.soak
@pytest.mark.parametrize("first", range(1000, 3000, 100))
def test_bounds_hold_in_long_search(first):
    slacks = check_bounds(range(first, first + 100))
    assert slacks, "no theorem applied to any run"
    for source, slack in slacks.items():
        print(f"{slack:8.3f} {source}")


@pytest.mark.quick
def test_certificate_matches_hand_calculation():
    """f = x²/2, one worker, γ = 1/2, x_0 = 1: x_t = 2⁻ᵗ, ‖∇f‖² = 4⁻ᵗ, of three steps 21/16/3."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    trace = ag.simulate("pure", "fixed", n_workers=1, steps=3)
    certificate = theory.certify(trace, problem, 0.5)
    assert certificate.measured == pytest.approx(21 / 48)
    assert np.isnan(certificate.error)
    best = certificate.rates[0]  # F0 = 1/2: 2F0/(γT) = 2/3
    assert best.value == pytest.approx(2 / 3)
    assert certificate.slack(best) == pytest.approx(32 / 21)
    assert not certificate.violated
    assert certificate.rates[1].value == pytest.approx(2 / 3)  # views are the model
    assert {rate.holds for rate in certificate.rates[2:]} == {False}  # 6Lγ = 3
    text = str(certificate)
    assert "FAILS: 6 L γ ≤ 1 (3 <= 1)" in text
    assert "over 3 of 3 steps" in text


def test_first_model_of_long_run_has_weight_of_one_step():
    """f = x²/2, γ = 1: x_1 = 0, so that the mean over T steps is 1/T = 2F0/(γT), and no more."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    trace = ag.simulate("sync", "fixed", n_workers=1, steps=3000)
    known = theory.estimate_constants(problem).replace(f_star=0)
    certificate = theory.certify(trace, problem, 1.0, constants=known)
    assert certificate.n_evaluated <= 1000
    assert certificate.measured == pytest.approx(1 / 3000)
    assert certificate.rates[0].value == pytest.approx(1 / 3000)
    assert not certificate.violated


@pytest.mark.parametrize("n_steps", [1, 2, 99, 101, 10**6])
@pytest.mark.parametrize("count", [1, 2, 3, 100])
def test_subsampled_evaluation_approximates_full_mean(n_steps, count):
    stages = StepIntervals.of(n_steps, count)
    ends = np.append(stages.begins[1:], n_steps)
    assert stages.begins[0] == 0
    assert stages.steps.size <= count
    assert ((stages.begins <= stages.steps) & (stages.steps < ends)).all()
    np.testing.assert_array_equal(stages.sum_weights(np.ones(n_steps)), ends - stages.begins)


@pytest.mark.parametrize("method", ["ace", "random", "minibatch"])
def test_no_guarantee_after_permanent_outage(method):
    """The worker's data is no longer used, so ∇f does not converge to 0."""
    problem = ag.problems.Quadratic([1.0, 0.3], n_workers=4, heterogeneity=3, x0="normal")
    for times, has_guarantee in (("linear", True), ("linear+away:workers=1,begins=10", False)):
        trace = ag.simulate(method, times, n_workers=4, steps=3000)
        certificate = theory.certify(trace, problem, 0.003, along=False)
        assert any(rate.holds for rate in certificate.rates) == has_guarantee
        assert not certificate.violated


def test_adaptive_stepsize_weights_the_iterates():
    """f = x²/2, γ = 1/8: the second worker's gradient of x_0 comes at step 3, τ_C = 2.

    x_1, x_2, x_3 = 7/8, 49/64, 343/512. Mishchenko's practical form takes that gradient, τ + 1 = 4,
    with the factor 2/4.
    """
    problem = ag.problems.LeastSquares([[1.0], [1.0]], [0.0, 0.0], n_workers=2, x0="ones")
    trace = ag.simulate("pure+mishchenko", ag.times.Fixed([1.0, 3.5]), n_workers=2, steps=4)
    assert trace.delays.tolist() == [0, 3, 0, 0] or sorted(trace.delays.tolist()) == [0, 0, 0, 3]
    certificate = theory.certify(trace, problem, 0.125)
    models = np.array([1.0, 7 / 8, 49 / 64, 343 / 512])
    assert certificate.measured == pytest.approx(np.average(models**2, weights=[1, 1, 1, 0.5]))
    # n = τ_C = 2, F0 = 1/2: 2F0 (1 + 1)/(γT) = 4; Lγ + 2(Lγ)²·2·2 = 1/4
    rate = certificate.rates[0]
    assert float(rate) == pytest.approx(4)
    assert rate.conditions[0].left == pytest.approx(0.25)


def test_convex_theorem_measures_suboptimality():
    """f = x²/2, γ = 1/8, the second worker's gradient of x_0 comes at step 3: models as above.

    The steps use gradients at x_0, x_1, x_2 and x_0, the last of delay 3 with the factor 2/4, for
    1/(4·1·4) = γ/2. f(x_π) = x_π²/2, and f* = 0.
    """
    problem = ag.problems.LeastSquares([[1.0], [1.0]], [0.0, 0.0], n_workers=2, x0="ones")
    times = ag.times.Fixed([1.0, 3.5])
    trace = ag.simulate("pure+mishchenko:setting=convex", times, n_workers=2, steps=4)
    known = theory.estimate_constants(problem).replace(f_star=0, distance=1, variance=0)
    certificate = theory.certify(trace, problem, 0.125, constants=known)
    (drawn,) = (rate for rate in certificate.rates if rate.theorem.bounds == DRAWN)
    read = np.array([1.0, 7 / 8, 49 / 64, 1.0])
    assert certificate.excess[DRAWN].value == pytest.approx(
        np.average(read**2 / 2, weights=[2, 2, 2, 1])
    )
    last = 343 / 512 - 1 / 16
    assert certificate.excess[LAST].value == pytest.approx(last**2 / 2)
    # R_0² (1 + 4·2/8)/(2·4/8) = 2; Lγ (2 + 1) = 3/8
    assert float(drawn) == pytest.approx(2)
    assert drawn.conditions[0].left == pytest.approx(3 / 8)
    assert certificate.slack(drawn) == pytest.approx(2 / certificate.excess[DRAWN].value)
    assert "bound: 2 for mean f(x_π) − f*" in str(certificate)


def test_local_steps_weight_iterates_by_gradient_count():
    """f = x²/2, one worker, γ = 1/8, η = 1/4: two gradients a job, x and 3x/4.

    x_{t+1} = (1 − 7/32) x_t, and 2 F0/(γ h T) = 1/(2/8 · 3).
    """
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    trace = ag.simulate("pure+local-steps:n=2,stepsize=0.25", "fixed", n_workers=1, steps=3)
    certificate = theory.certify(trace, problem, 0.125)
    ratio = (25 / 32) ** 2
    assert certificate.measured == pytest.approx((1 + ratio + ratio**2) / 3)
    (rate,) = certificate.rates
    assert float(rate) == pytest.approx(4 / 3)
    assert rate.conditions[0].left == pytest.approx(2 / 4 + 2 / 4)  # D = 0, L η H = 1/2
    assert not certificate.violated
    assert certificate.consistency.measured == 0  # one worker reads the model itself


@pytest.mark.parametrize("part", ["accumulation", "local-steps:n=3+sign:feedback=true"])
def test_local_steps_report_consistency(part):
    problem = ag.problems.Tridiagonal(5, n_workers=3)
    trace = ag.simulate(f"pure+{part}", "linear", n_workers=3, steps=20)
    alone = theory.consistency(trace, problem, 0.05)
    assert alone.measured > 0
    assert str(alone) in str(theory.certify(trace, problem, 0.05))


@pytest.mark.parametrize(
    ("recipe", "workers"),
    [("pure", ag.Virtual("linear")), ("pure", ag.SharedMemory(scheme="locked")), ("d-psgd", None)],
)
def test_run_from_other_x0_is_rejected(recipe, workers, error_line, tmp_path):
    problem, x0 = ag.problems.Tridiagonal(5, n_workers=2), np.full(5, 3.0)
    ag.train(problem, recipe, 0.1, workers=workers, steps=20, x0=x0).trace.save(tmp_path / "t")
    trace = ag.Trace.load(tmp_path / "t")
    for measure in (theory.consistency, theory.certify, partial(theory.variation, period=2)):
        text = error_line(lambda measure=measure: measure(trace, problem, 0.1))
        assert "started from a different x0" in text
    measured = theory.consistency(trace, ag.problems.Tridiagonal(5, n_workers=2, x0=x0), 0.1)
    assert measured.gradient == pytest.approx(np.hypot(1.0, 0.75))  # ∇f(x0) = (1, 0, 0, 0, 3/4)


def test_convex_theorems_need_convexity_and_one_job_per_step():
    problem = ag.problems.Tridiagonal(5, n_workers=3)
    trace = ag.simulate("m-sync:m=2+mishchenko:setting=convex", "linear", n_workers=3, steps=20)
    text = "; ".join(theory.certify(trace, problem, 0.01).left_out)
    assert "asgrad's manual, Derivations: trace: every step must be one gradient" in text
    trace = ag.simulate("pure+mishchenko:setting=convex", "linear", n_workers=3, steps=20)
    unknown = theory.estimate_constants(problem).replace(strong_convexity=float("nan"))
    text = "; ".join(theory.certify(trace, problem, 0.01, constants=unknown).left_out)
    assert "asgrad's manual, Derivations: constants: μ (strong_convexity) is required" in text


def test_user_method_supplies_its_theorems():
    """The trace holds the method object; its label alone would not suffice."""

    class Own(ag.Method):
        theorems = (smooth("σ**2 / K"),)

        def symbols(self, n_workers):
            return {"K": 2}

        def start(self, server):
            server.assign(0)

        def arrive(self, server, worker, read_step):
            server.apply(1)
            server.take_step()
            server.assign(worker)

    problem = ag.problems.Tridiagonal(5, n_workers=1, noise=0.1)
    trace = ag.simulate(Own(), "fixed", n_workers=1, steps=9)
    known = theory.estimate_constants(problem)
    rate = theory.certify(trace, problem, 0.1, constants=known, along=False).rates[0]
    noise = 0.1 * known.smoothness * known.variance / 2
    assert [term.value for term in rate.terms if term.name == "noise"] == pytest.approx([noise])
    sent = pickle.loads(pickle.dumps(trace))  # a locally defined class cannot be restored
    text = theory.certify(sent, problem, 0.1, constants=known, along=False).left_out
    assert "Own: no theorem is available; for a user-defined method" in "; ".join(text)


@pytest.mark.quick
def test_violated_bound_is_detected():
    """L is understated; without delays 2F0/(γT) holds for any γ <= 1/L."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    trace = ag.simulate("pure", "fixed", n_workers=1, steps=50)
    wrong = theory.estimate_constants(problem).replace(smoothness=0.5)
    certificate = theory.certify(trace, problem, 1.99, constants=wrong)
    sources = [
        "elastic consistency, docs/reference/derivations.md",
        "descent lemma, docs/reference/derivations.md",
        "trace bound, docs/reference/derivations.md",
    ]
    assert sorted(rate.theorem.source for rate in certificate.violated) == sorted(sources)
    assert str(certificate).count("below the measured value although all conditions hold") == 3


def test_inapplicable_theorems_are_listed(error_line):
    problem = ag.problems.Tridiagonal(5, n_workers=2)

    def certified(recipe, **options):
        trace = ag.simulate(recipe, "linear", n_workers=2, steps=20)
        return theory.certify(trace, problem, 0.01, **options)

    assert "adam" in error_line(lambda: certified("pure+adam"))
    assert "weight_decay" in error_line(lambda: certified("pure+heavy-ball:weight_decay=0.1"))
    assert "heavy-ball" in error_line(lambda: certified("local-sgd+heavy-ball"))
    assert "Theorem 1 and 2" in certified("pure+koloskova").left_out[0]
    assert "one gradient per job" in certified("local-sgd").left_out[-1]
    assert "constant stepsize" in certified("local-sgd+mishchenko").left_out[0]
    assert "one gradient" in certified("sync").left_out[0]
    assert "along=True" in certified("pure", along=False).left_out[0]
    assert any("no theorem" in reason for reason in certified("pure+fleet").left_out)
    assert "constant stepsize" in certified("pure+koloskova+heavy-ball").left_out[-1]
    assert "no other step" in certified("ace+top-k:k=1").left_out[-1]
    unknown = theory.Constants(smoothness=1, variance=0, heterogeneity=0, f_start=1)
    certificate = certified("pure", constants=unknown)
    assert not certificate.rates
    assert len(certificate.left_out) == 7
    assert all("constants.replace(f_star=...)" in text for text in certificate.left_out)


@pytest.mark.parametrize(
    ("recipe", "times", "message"),
    [
        ("ace+koloskova", "linear", "no theorem is available"),
        ("ace", "linear+away:workers=1,begins=5,ends=60", "the theorem needs a Trace"),
        ("d-psgd", "linear+away:workers=1,begins=5,ends=60", "no outages"),
    ],
)
def test_summary_gives_no_stronger_bound_than_certificate(error_line, recipe, times, message):
    problem = ag.problems.Quadratic([1.0, 0.3], n_workers=4)
    run = ag.simulate(recipe, times, n_workers=4, steps=50)
    known = theory.estimate_constants(problem)
    assert message in error_line(lambda: theoretical_bounds(recipe, known, 50, run.summary, 0.01))
    known_from_trace = recipe == "ace"
    assert any(r.holds for r in theory.certify(run, problem, 0.01).rates) == known_from_trace


def test_given_constants_are_used_for_user_problem():
    """AsGrad's theorems need ∇f_i, which this problem lacks; the others need only L and F0."""

    class Own(ag.Problem):
        n_workers, dim, x0 = 2, 1, np.ones(1)

        def gradient(self, x, worker, draw, rng):
            return x

        def loss(self, x):
            return float(x @ x) / 2

        def full_gradient(self, x):
            return x

    known = theory.Constants(
        smoothness=1.0, variance=0.0, heterogeneity=0.0, f_start=0.5, f_star=0.0
    )
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=3)
    certificate = theory.certify(trace, Own(), 0.01, constants=known)
    assert certificate.rates[0].holds
    assert [text for text in certificate.left_out if "Theorem 1: Own: this operation needs" in text]


def test_missing_gradient_evaluation_is_rejected_early(error_line):
    """Estimating the constants of a PyTorch module can take minutes."""

    class WithoutGradientNorm(ag.Problem):
        dim, n_workers, evaluates_gradient = 2, 2, False

        def gradient(self, x, worker, draw=0, rng=None):
            raise AssertionError("it was asked for a gradient")

        loss = full_gradient = gradient

    trace = ag.simulate("pure", "linear", n_workers=2, steps=3)
    assert "gradient_norm=True" in error_line(
        lambda: theory.certify(trace, WithoutGradientNorm(), 0.1)
    )
    assert "gradient_norm=True" in error_line(
        lambda: theory.variation(trace, WithoutGradientNorm(), 0.1, 1)
    )


@pytest.mark.parametrize("work", ["", "+accumulation:n=2"])
def test_run_with_zero_total_weight_is_rejected(error_line, work):
    """No gradient arrives in time, but the server steps after two attempts."""
    trace = ag.simulate(
        f"mindflayer:allotted=1,trials=2{work}", "fixed:scale=2", n_workers=2, steps=1
    )
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    assert "gave zero weight to the gradients" in error_line(
        lambda: ag.theory.certify(trace, problem, 0.05)
    )


class Damped(ag.methods.Pure):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale=0.001)


class Shrinking(ag.stepsizes.Constant):
    kernel = ag.stepsizes.Koloskova.kernel

    def parameters(self, run):
        return np.array([1000.0, 0.0, 0.0])


@pytest.mark.slow
@pytest.mark.parametrize("heterogeneity", [0, 0.3])
@pytest.mark.parametrize(
    "recipe", [(Damped(), "koloskova"), (Damped(), "mishchenko"), ("pure", Shrinking())]
)
def test_subclass_with_smaller_steps_gets_no_false_bound(recipe, heterogeneity):
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, heterogeneity=heterogeneity)
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=600)
    certificate = ag.theory.certify(trace, problem, 0.02, along=False)
    assert not certificate.violated
    assert certificate.expected == pytest.approx(certificate.measured)
    assert certificate.best is (None if heterogeneity else certificate.trace_bound)
