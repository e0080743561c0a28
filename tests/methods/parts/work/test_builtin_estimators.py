"""The built-in estimators, against independent loops and for the main claims of their papers."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.methods.recipes import parse_recipe
from support import estimator_loops as loops
from support.estimator_loops import SECONDS, Logistic

TIMES = ag.times.Fixed(SECONDS)
GAMMAS = [0.05, 0.4]


class Wrapped(ag.Problem):
    """The objective of the loops. The first `n_faulty` workers flip the sign of their gradients."""

    def __init__(self, data, n_faulty=0):
        self.data = data
        self.n_faulty = n_faulty
        self.n_workers = data.n
        self.dim = data.dim
        self.x0 = data.x0

    def gradient(self, x, worker, draw=0, rng=None):
        return self.data.gradient(x, worker, draw) * (-1 if worker < self.n_faulty else 1)

    def local_gradient(self, x, worker):
        return self.data.exact(x, worker)

    def loss(self, x):
        return self.data.loss(x)


def simulate(recipe, steps=25):
    return ag.simulate(recipe, TIMES, n_workers=len(SECONDS), steps=steps, seed=3)


def check(trace, loop, *arguments, **options):
    """Check that a replay at several stepsizes ends where `loop` does."""
    data = Logistic()
    result = ag.replay(trace, Wrapped(data), GAMMAS, evaluations=0, threads=1)
    for model, gamma in zip(result.models.T, GAMMAS, strict=True):
        assert_allclose(model, loop(data, gamma, *arguments, **options), rtol=0, atol=1e-12)


def jobs_by_step(trace):
    rows = trace.contributions
    return [rows.job[rows.first_step == step] for step in range(trace.n_steps)]


def test_mvr_matches_loop():
    check(simulate("rennala:batch=4,stop_stale=true+mvr:p=0.2"), loops.mvr, 25, batch=4, p=0.2)


def test_page_matches_loop():
    trace = simulate("page:batch=3,large_batch=7")
    restarts = [jobs.size == 7 for jobs in jobs_by_step(trace)]
    assert restarts[0]
    assert 2 < sum(restarts) < 20
    check(trace, loops.page, restarts, batch=3, large_batch=7)


def test_page_restarts_with_probability_batch_over_sum_of_batches():
    sizes = np.bincount(simulate("page:batch=3", 4000).contributions.first_step)
    assert set(sizes) == {3, 9}
    assert (sizes == 9).mean() == pytest.approx(3 / 12, abs=0.025)  # 3.6 standard errors


def test_page_keeps_the_kind_of_a_step_when_jobs_are_lost():
    times = "exponential+outages:uptime=5,downtime=2"
    trace = ag.simulate("page:batch=3,large_batch=7", times, n_workers=4, steps=100)
    assert trace.summary.n_lost > 10
    kinds = {(jobs.size, *set(trace.jobs.work[jobs].tolist())) for jobs in jobs_by_step(trace)}
    assert kinds == {(7, 1), (3, 2)}


@pytest.mark.parametrize("method", ["sync", "minibatch:batch=2"])
def test_scaffold_matches_loop(method):
    trace = simulate(f"{method}+scaffold:n=3,stepsize=0.1")
    rounds = [trace.jobs.worker[jobs] for jobs in jobs_by_step(trace)]
    check(trace, loops.scaffold, rounds, k=3, eta=0.1)


@pytest.mark.parametrize("b", [0.3, 1])
def test_dasha_matches_loop(b):
    def top_three(vector, worker, draw):
        return vector * (abs(vector) >= np.sort(abs(vector))[-3])

    check(simulate(f"dasha:a=0.2,b={b}+top-k:k=3"), loops.dasha, 25, top_three, a=0.2, b=b)


@pytest.mark.parametrize("part", sorted(catalogue(ag.work).keys() - {"clip-mean"}))
def test_page_rejects_a_part_that_would_replace_its_estimator(part, error_line):
    assert "replace the estimator of PAGE" in error_line(lambda: simulate(f"page+{part}"))


def test_page_rejects_an_aggregator(error_line):
    assert "both define the server" in error_line(lambda: simulate("page+clip-mean"))


def test_dasha_derives_a_from_the_encoder(error_line):
    problem = Wrapped(Logistic())
    derived, given = (
        ag.replay(simulate(f"{name}+rand-k:k=2"), problem, 0.1, evaluations=0).models
        for name in ("dasha", f"dasha:a={1 / 7}")  # ω = 8/2 − 1
    )
    assert_allclose(derived, given, rtol=1e-12)
    assert "set a" in error_line(lambda: ag.replay(simulate("dasha+top-k:k=2"), problem, 0.1))


@pytest.mark.parametrize("weighted", [True, False])
def test_mu2_matches_loop(weighted):
    trace = simulate(ag.work.RobustMu2(0.3, 0.2, weighted), 60)
    check(trace, loops.mu2, 60, beta=0.3, mix=0.2, weighted=weighted)


@pytest.mark.parametrize(
    ("name", "label"),
    [
        ("scaffold:n=3", "sync+scaffold:n=3"),
        ("mvr", "rennala+mvr"),
        ("dasha+rand-k", "sync+dasha+rand-k"),
        ("mu2", "pure+mu2"),
        ("page+adam", "page+adam"),
    ],
)
def test_name_alone_is_a_recipe(name, label):
    assert parse_recipe("test", name).label == label


def tuned_error(problem, recipe, stepsizes, times=TIMES, seed=0, **limit):
    """Return the root mean square of ‖∇f‖ over a run's last quarter, at the best stepsize."""
    trace = ag.simulate(recipe, times, n_workers=problem.n_workers, seed=seed, **limit)
    norms = ag.replay(trace, problem, stepsizes, evaluations=20, threads=1).gradient_norm
    errors = np.sqrt(np.mean(norms[-max(1, len(norms) // 4) :] ** 2, axis=0))
    return np.nan_to_num(errors, nan=np.inf).min()


class Pair(ag.Problem):
    """f_1 = x² + G x and f_2 = −G x."""

    dim = 1
    n_workers = 2
    x0 = np.ones(1)

    def __init__(self, gap):
        self.gap = gap

    def gradient(self, x, worker, draw=0, rng=None):
        return 2 * x + self.gap if worker == 0 else 0 * x - self.gap

    def loss(self, x):
        return x[0] ** 2 / 2

    def full_gradient(self, x):
        return x


def test_scaffold_ignores_heterogeneity_and_gains_from_local_steps():
    """FedAvg's error grows with G and K, at its best server stepsize. SCAFFOLD runs at γ = 1."""
    fedavg = np.empty((2, 2))
    final = np.empty((2, 2))
    rates = np.empty((2, 2))
    for i, k in enumerate((2, 10)):
        baseline = f"fedavg:local_steps={k},local_stepsize=0.05"
        trace = ag.simulate(f"scaffold:n={k},stepsize=0.05", "fixed", n_workers=2, steps=40)
        for j, gap in enumerate((10, 100)):
            grid = 2.0 ** np.arange(-6, 4)
            fedavg[i, j] = tuned_error(Pair(gap), baseline, grid, "fixed", steps=40)
            norms = ag.replay(trace, Pair(gap), 1.0).gradient_norm[:, 0]
            final[i, j] = norms[30:].max()
            rates[i, j] = (norms[40] / norms[30]) ** 0.1
    assert (fedavg[:, 1] > 2 * fedavg[:, 0]).all()
    assert (fedavg[1] > 2 * fedavg[0]).all()
    assert (final < fedavg / 4).all()
    assert_allclose(rates[:, 1], rates[:, 0], rtol=0.01)
    assert (rates[1] < 0.8 * rates[0]).all()


@pytest.mark.long
def test_dasha_removes_the_error_floor_of_compression():
    problem = Wrapped(Logistic(batch=None))
    grid = [0.03, 0.1, 0.3, 1, 3]
    assert tuned_error(problem, "dasha:b=1+rand-k:k=2", grid, steps=400) < 1e-12
    for baseline in ("sync+rand-k:k=2", "sync+rand-k:k=2,feedback=true"):
        assert tuned_error(problem, baseline, grid, steps=400) > 1e-2


@pytest.mark.long
def test_mu2_needs_weights_to_survive_a_slow_faulty_majority():
    """The three slowest of five workers flip signs. They send 39% of the messages."""
    problem = Wrapped(Logistic(shift=0, batch=8, n_samples=200), n_faulty=3)
    times = ag.times.Fixed(SECONDS[::-1])
    weighted, unweighted, mean = (
        tuned_error(problem, recipe, [0.003, 0.03, 0.1, 0.3, 1], times, steps=1000)
        for recipe in ("mu2", "mu2:weighted=false", "pure")
    )
    initial = np.linalg.norm(problem.full_gradient(problem.x0))
    assert weighted < initial / 4
    assert weighted < mean
    assert unweighted > initial


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1, 2])
def test_variance_reduction_beats_tuned_rennala_at_equal_time(seed):
    """Rennala is tuned on the seed itself. The other settings were chosen on seeds 10 to 15."""
    problem = ag.problems.Tridiagonal(50, n_workers=8, noise=0.03)

    def error(recipe, stepsizes):
        return tuned_error(problem, recipe, stepsizes, "sqrt", seed, until_time=1000)

    rennala = min(
        error(f"rennala:batch={2**power},stop_stale={stops}", 2.0 ** np.arange(-10, 2))
        for power in range(8)
        for stops in ("true", "false")
    )
    assert error("rennala:batch=8,stop_stale=true+mvr:p=0.03", 1.0) < 0.8 * rennala
    assert error("page:batch=1,large_batch=1024", 1.0) < 0.8 * rennala
