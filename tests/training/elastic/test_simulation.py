"""Simulated elastic scheduling: worked examples, synchronous SGD and the bound on B."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad.elastic import Layers, NormBounded, VarianceBounded, schedule
from asgrad.kernels.random import Purpose, stream_key

pytestmark = pytest.mark.slow


class Distances(ag.Problem):
    """f_i(x) = ‖x − b_i‖²/2, without noise."""

    def __init__(self, *centers):
        self.centers = np.array(centers, float)
        self.n_workers, self.dim = self.centers.shape

    def gradient(self, x, worker, draw=0, rng=None):
        return x - self.centers[worker]

    def loss(self, x):
        return float(np.square(x - self.centers).sum(axis=1).mean() / 2)

    def full_gradient(self, x):
        return x - self.centers.mean(axis=0)


DISTANCES = Distances((3, 1), (1, 3))
BY_HAND = Layers(2, forward=(1, 1), backward=(1, 1), exchange=(2, 3))


def test_norm_bounded_by_hand():
    """Two workers, two layers A and B of one number each, γ = 1/2, β = 1/2.

    Every pass: A, B forward, B, A backward, a second each. An average takes B 3 s, then A 2 s.

    Step 0, from 0 s, x = (0, 0): B's gradients are there at 3 s, A's at 4. B arrives at 6, A at 8.
        g = (−3, −1) and (−1, −3): B's arrival is 1/4 of the first norm, 3/4 of the second. So
        worker 0 waits for A, 4 s, and worker 1 for B, 2 s.  x_1 = (1, 1).
    Step 1: worker 0 from 8 to 12 s at (1, 1), worker 1 from 6 to 10 s at (0, 1), (1, 0)/γ away.
        g = (−2, 0) and (−1, −2). B leaves at 11 and arrives at 14, A at 16. Worker 0 cannot
        continue at 14, and waits until 16, 4 s; worker 1 until 14, 4 s.  x_2 = (1.75, 1.5).
    Step 2: worker 0 from 16 at x_2, worker 1 from 14 at (1, 1.5), (0.75, 0)/γ away.
        g = (−1.25, 0.5) and (0, −1.5). B leaves at 19 and arrives at 22, A at 24.
        x_3 = (2.0625, 1.75).
    """
    result = schedule(DISTANCES, 0.5, NormBounded(0.5), layers=BY_HAND, steps=3, evaluations=3)
    assert result.times.tolist() == [0, 8, 16, 24]
    assert result.waited.tolist() == [[0, 0], [4, 2], [4, 4]]
    assert result.late.tolist() == [[0, 0], [0, 0.5], [0, 0.5]]
    assert result.apart.tolist() == [[0, 0], [0, 2], [0, 1.5]]
    assert result.model.tolist() == [2.0625, 1.75]
    assert result.loss.tolist() == [DISTANCES.loss(np.array(x)) for x in
                                   ([0, 0], [1, 1], [1.75, 1.5], [2.0625, 1.75])]  # fmt: skip
    # The longest mean gradient is the first, (−2, −2); one step was missing at most.
    assert result.behind == 1
    assert result.consistency.bound == pytest.approx(math.sqrt(8))


def test_variance_bounded_by_hand():
    """As above, but no worker waits: each replaces missing averages by its local gradient.

    Step 0 ends at 4 s, when nothing has arrived: x_1 = (1, 1), the workers resume at γ b_i, that is
        (1.5, 0.5) and (0.5, 1.5), from 4 to 8 s.
    Step 1: g = (−1.5, −0.5) and (−0.5, −1.5), so x_2 = (1.5, 1.5). B has left at 8, as soon as A of
        step 0 had arrived, and arrives at 11, A at 13.
    Step 2, from 8 s: the guesses of step 0 are corrected, since all its layers have arrived; step 1
        is missing. Views x_1 − γ g_i = (1.75, 1.25) and (1.25, 1.75).
        g = (−1.25, 0.25) and (0.25, −1.25), x_3 = (1.75, 1.75). B arrives at 16, A at 18.
    """
    result = schedule(DISTANCES, 0.5, VarianceBounded(), layers=BY_HAND, steps=3, evaluations=3)
    assert result.times.tolist() == [0, 8, 13, 18]
    assert result.waited.tolist() == [[0, 0], [0, 0], [0, 0]]
    assert result.late.tolist() == [[0, 0], [1, 1], [1, 1]]
    half, quarter = math.sqrt(2), math.sqrt(2) / 2  # (1/2, 1/2)/γ and (1/4, 1/4)/γ
    assert result.apart == pytest.approx(np.array([[0, 0], [half, half], [quarter, quarter]]))
    assert result.model.tolist() == [1.75, 1.75]


@pytest.mark.parametrize("unit", [0.1, 1 / 3, 1e-3, 0.7])
@pytest.mark.parametrize("rule", [VarianceBounded(), NormBounded(0.5), NormBounded(0)])
def test_result_independent_of_time_unit(rule, unit):
    """Layers arrive exactly when needed, and sums of 0.1 round differently from sums of 1."""
    layers = Layers(2, forward=(unit,) * 2, backward=(unit,) * 2, exchange=(2 * unit, 3 * unit))
    ones, others = (
        schedule(DISTANCES, 0.1, rule, layers=timings, steps=300) for timings in (BY_HAND, layers)
    )
    assert np.array_equal(ones.late, others.late)
    assert np.array_equal(ones.model, others.model)
    assert others.times == pytest.approx(unit * ones.times)


@pytest.mark.parametrize("rule", ["norm-bounded:beta=1", "variance-bounded:beta=1",
                                  "norm-bounded:beta=0.3,max_outstanding=1"])  # fmt: skip
def test_strictest_rule_matches_synchronous_sgd(rule):
    problem = ag.problems.Softmax("digits", n_workers=3, batch=8)
    layers = Layers(4, exchange=2)
    result = schedule(
        problem, 0.3, rule, layers=layers, steps=30, times="exponential", network="gamma", seed=4
    )
    x, key = problem.x0, stream_key(4, Purpose.GRADIENT)
    for t in range(30):
        x = x - 0.3 * np.mean([problem.gradient(x, i, t, key=key) for i in range(3)], axis=0)
    assert np.array_equal(result.model, x)
    assert not result.apart.any()
    assert not result.late.any()


def test_synchronous_rounds_match_sync_method():
    problem = ag.problems.Logistic("breast-cancer", n_workers=4, batch=8)
    layers = Layers(1, forward=0.25, backward=0.75)
    result = schedule(problem, 0.1, "norm-bounded:beta=1", layers=layers, steps=50, times="linear")
    trace = ag.simulate("sync", "linear", n_workers=4, steps=50)
    replayed = ag.replay(trace, problem, 0.1, evaluations=20)
    assert result.model == pytest.approx(replayed.models[:, 0], rel=1e-9, abs=1e-12)
    assert result.times[-1] == pytest.approx(trace.header.end_time)


def test_elastic_rule_saves_time():
    problem = ag.problems.Softmax("digits", n_workers=4, split="shared", batch=32)
    layers = Layers(5, forward=1, backward=2, exchange=3)
    synchronous, elastic = (
        schedule(problem, 0.1, rule, layers=layers, steps=100)
        for rule in ("norm-bounded:beta=1,max_outstanding=1", "norm-bounded:beta=0.2")
    )
    assert elastic.times[-1] < 0.75 * synchronous.times[-1]
    assert (elastic.late > 0).sum() >= 300
    assert elastic.loss[-1] < 1.05 * synchronous.loss[-1]


def test_numpy_integers_are_accepted():
    result, with_int = (
        schedule(DISTANCES, 0.01, NormBounded(0, number(3)), layers=Layers(number(2)), steps=5)
        for number in (np.int64, int)
    )
    assert np.array_equal(result.model, with_int.model)


def test_max_outstanding_blocks():
    """With ten steps in flight, one starts per arrival (every 10 s) and lacks nine updates."""
    layers = Layers(1, forward=0.5, backward=0.5, exchange=10)
    result = schedule(DISTANCES, 0.01, NormBounded(0), layers=layers, steps=30, evaluations=30)
    assert result.behind == 9
    assert np.diff(result.times).tolist() == [11.0] + [10.0] * 29
    # Step 10 could begin at 10 s, and does at 11, when step 0 arrives; the next ones 10 s after it.
    assert result.waited[:, 0].tolist() == [0.0] * 10 + [1.0] + [9.0] * 19


@settings(max_examples=40, deadline=None)
@given(
    n_workers=st.integers(1, 5), n_layers=st.integers(1, 6), beta=st.floats(0, 1),
    limit=st.integers(1, 12), exchange=st.floats(0, 20), seed=st.integers(0, 99),
    times=st.sampled_from(["fixed", "linear", "exponential", "pareto"]),
)  # fmt: skip
def test_consistency_within_bound(n_workers, n_layers, beta, limit, exchange, seed, times):
    """B ≤ τ M: a layer lacks at most τ updates, each of norm at most M."""
    problem = ag.problems.Tridiagonal(12, n_workers=n_workers, noise=0.1)
    rule = NormBounded(beta, limit)
    layers = Layers(n_layers, exchange=exchange)
    result = schedule(
        problem, 0.05, rule, layers=layers, steps=40, times=times, evaluations=1, seed=seed
    )
    assert result.apart.max() <= result.behind * result.gradient * (1 + 1e-9)
    assert result.behind <= (limit - 1 if beta == 0 else min(1, limit - 1))
    assert (result.apart > 0).sum() == (result.late > 0).sum()


def test_promise_matches_formula():
    """2 F0/(γT) + Lγσ²/n + (LγB)², with L = 1."""
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=3, noise=0.1, x0="normal")
    result = schedule(problem, 0.1, "norm-bounded:beta=0", layers=Layers(3, exchange=9), steps=50)
    known, b = ag.theory.estimate_constants(problem), result.consistency
    expected_value = 2 * known.gap / (0.1 * 50) + 0.1 * known.variance / 3 + (0.1 * b.typical) ** 2
    assert result.guarantee(problem).holds
    assert result.guarantee(problem).value == pytest.approx(expected_value)
    assert 0 < b.measured <= b.mixed == 2 * b.gradient * (result.behind + 1)


def test_variance_bounded_within_three_sigma():
    """E‖x − v‖² ≤ (3σγ)² with the true σ of the noise, for γ ≤ 1/(6L); no worker waits.

    If all layers are late, it is near (1 − 1/n) σ², the variance of local minus mean noise.
    """
    problem = ag.problems.Tridiagonal(20, n_workers=4, noise=0.5)
    deviation = 0.5 * math.sqrt(20)
    layers = Layers(3, exchange=3)
    gamma = 1 / (6 * problem.smoothness)
    result = schedule(problem, gamma, "variance-bounded", layers=layers, steps=400)
    assert result.late[1:].min() > 0
    mean_square = np.square(result.apart[200:]).mean()
    assert 0.3 * deviation**2 < mean_square < 9 * deviation**2
    assert result.consistency.measured <= result.consistency.bound


class Slope(ag.Problem):
    """f(x) = Σ x_j, started far from the origin."""

    dim, n_workers, x0 = 6, 2, np.full(6, 1e4 / 3)

    def gradient(self, x, worker, draw=0, rng=None):
        return np.ones(6)

    def loss(self, x):
        return float(x.sum())

    def full_gradient(self, x):
        return np.ones(6)


def test_bound_includes_rounding():
    """Between 2¹¹ and 2¹², floats are 2⁻⁴¹ = 4.5e-13 apart, so steps of 3e-13 grow by half."""
    result = schedule(Slope(), 3e-13, "norm-bounded:beta=0", layers=Layers(3, exchange=3), steps=20)
    assert result.behind == 1
    assert result.apart.max() == pytest.approx(2**-41 / 3e-13 * 2)  # of three layers two are late
    assert result.apart.max() > result.gradient
    consistency = result.consistency
    assert consistency.measured <= consistency.bound < 4 * result.gradient
    assert consistency.formula == "τ M and rounding"


def test_same_seed_gives_same_run():
    runs = [
        schedule(DISTANCES, 0.1, layers=BY_HAND, steps=20, times="exponential", seed=seed)
        for seed in (1, 1, 2)
    ]
    assert runs[0].times.tolist() == runs[1].times.tolist() != runs[2].times.tolist()


def test_default_layers_group_weights_with_biases():
    from asgrad.problems.networks import digits_mlp

    problem = digits_mlp(2, hidden=5)
    assert Layers().bounds(problem).tolist() == [0, 64 * 5 + 5, 64 * 5 + 5 + 5 * 10 + 10]
    forward, backward, exchange = Layers(forward=(1, 2), latency=0.5, bandwidth=100).seconds(
        np.array([10, 30]), 4
    )
    assert forward.tolist() == [1, 2]
    assert backward.tolist() == [0.5, 1.5]  # 2 s, divided by size
    assert exchange.tolist() == [0.5 + 40 / 100, 0.5 + 120 / 100]


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: Layers(forward=(1, -1)),
         "Layers: forward must be finite and >= 0, got -1."),
        (lambda: Layers(0), "Layers: sizes must be an integer >= 1, got 0."),
        (lambda: schedule(DISTANCES, 0.1, layers=Layers((1, 2))),
         "Layers: sizes must add up to the model's 2 parameters, got 3."),
        (lambda: schedule(DISTANCES, 0.1, layers=Layers(3)),
         "Layers: sizes must be at most the model's 2 parameters, got 3."),
        (lambda: schedule(DISTANCES, 0.1, layers=Layers(2, exchange=(1, 2, 3))),
         "Layers: exchange must hold one number for each of the 2 layers, got 3."),
        (lambda: NormBounded(1.5), "NormBounded: beta must lie in [0, 1], got 1.5."),
        (lambda: NormBounded(0.5, 0),
         "NormBounded: max_outstanding must be an integer >= 1, got 0."),
        (lambda: schedule(DISTANCES, 0.1, "norm"),
         "schedule: unknown rule 'norm'. Did you mean 'norm-bounded'? Valid: norm-bounded, "
         "variance-bounded."),
        (lambda: schedule(DISTANCES, 0.1, times=ag.times.Fixed(math.inf)),
         "schedule: times must be finite and >= 0, because every round needs all workers, got inf "
         "from fixed:scale=inf at step 0."),
        (lambda: schedule(DISTANCES, 0.1, times="linear+links:latency=1"),
         "schedule: times must be worker times without conditions, got "
         "linear+links:latency=1.0; set communication times in Layers instead."),
        (lambda: schedule(DISTANCES, 1e200, steps=9),
         "schedule: the run diverged at step 1; use a smaller stepsize."),
    ],
)  # fmt: skip
def test_invalid_arguments_raise(error_line, call, text):
    assert error_line(call) == text


def test_full_gradient_is_optional():
    class Bowl(ag.Problem):
        dim, n_workers = 4, 2

        def gradient(self, x, worker, draw, rng):
            return x - 1.0

        def loss(self, x):
            return 0.5 * float((x - 1.0) @ (x - 1.0))

    run = ag.elastic.schedule(Bowl(), 0.5, "norm-bounded:beta=1", steps=3, evaluations=1)
    assert run.loss.tolist() == [2.0, 2.0 / 4**3]
    assert np.isnan(run.gradient_norm).all()
