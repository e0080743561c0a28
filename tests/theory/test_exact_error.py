"""The exact expected error, against impulse responses, averages of replays and a formula."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.theory import expected_error

pytestmark = pytest.mark.slow

N_WORKERS = 4


def quadratic(noise=0.7):
    return ag.problems.Quadratic(
        [0.1, 0.5, 1.0], n_workers=N_WORKERS, heterogeneity=0.5, noise=noise, x0="ones"
    )


class Impulses(ag.Problem):
    """One copy of a quadratic without noise, and one for each scalar of noise, set to its size.

    The run is affine in the noise, so the differences between the copies give the exact variance.
    """

    def __init__(self, problem, n_draws):
        self.problem, self.n_workers, self.n_draws = problem, problem.n_workers, n_draws
        self.n_copies = 1 + self.n_workers * n_draws * problem.dim
        self.dim, self.smoothness = self.n_copies * problem.dim, problem.smoothness
        self.x0 = np.tile(problem.x0, self.n_copies)

    def local_gradient(self, x, worker):
        copies = x.reshape(self.n_copies, -1)
        return (copies @ self.problem.matrix - self.problem.vectors[worker]).ravel()

    def gradient(self, x, worker, draw=0, rng=None):
        gradient, d = self.local_gradient(x, worker).reshape(self.n_copies, -1), self.problem.dim
        first = 1 + (worker * self.n_draws + draw) * d
        gradient[first : first + d] += self.problem.noise * np.eye(d)
        return gradient.ravel()

    def loss(self, x):
        return 0.0


@pytest.mark.parametrize(
    "recipe",
    [
        "pure",
        "sync",
        "random",
        "shuffled+nesterov:momentum=0.5,weight_decay=0.1",
        "buffered+heavy-ball:momentum=0.5,weight_decay=0.1,decoupled=true",
        "ace",
        "aced",
        "ca2fl",
        "ringleader",
        "malenia",
        "rennala",
        "ringmaster:max_delay=2",
        "pure+mishchenko",
        "ace+koloskova+cosine:length=30",
        "pure+mind-the-step+cosine:length=30",
        "pure+local-steps:n=3,stepsize=0.2",
        "buffered+local-steps:n=3,stepsize=0.2,pseudo_gradient=true,proximal=0.5",
    ],
)
def test_equals_the_sum_of_impulse_responses(recipe):
    problem = quadratic()
    trace = ag.simulate(recipe, "exponential", n_workers=N_WORKERS, steps=30, seed=1)
    copies = Impulses(problem, int((trace.jobs.draw + trace.jobs.work).max()))
    bias, variance = [], []

    def probe(step, lanes, models, gradients):
        by_copy = gradients[:, 0].reshape(copies.n_copies, -1)
        bias.append(np.square(by_copy[0]).sum())
        variance.append(np.square(by_copy[1:] - by_copy[0]).sum())

    ag.replay(trace, copies, 0.2, evaluations=30, probe=probe)
    error = expected_error(trace, problem, 0.2)
    np.testing.assert_allclose(error.bias[:, 0], bias, rtol=1e-9)
    np.testing.assert_allclose(error.variance[:, 0], variance, rtol=1e-9, atol=1e-15)


@pytest.mark.parametrize(
    "problem", [quadratic(), ag.problems.Tridiagonal(20, n_workers=N_WORKERS, noise=0.3)]
)
def test_equals_the_mean_of_many_replays(problem):
    trace = ag.simulate("pure", "linear", n_workers=N_WORKERS, steps=200)
    stepsizes, n_seeds = [0.05, 0.3], 400
    error = expected_error(trace, problem, stepsizes)
    result = ag.replay(trace, problem, stepsizes, seeds=range(n_seeds), evaluations=4, threads=1)
    pairs = (error.squared_gradient_norm, result.gradient_norm**2), (error.loss, result.loss)
    for exact, sampled in pairs:
        samples = sampled.reshape(-1, n_seeds, len(stepsizes))
        margin = 4 * samples.std(axis=1) / np.sqrt(n_seeds) + 1e-9
        assert (abs(exact[result.steps] - samples.mean(axis=1)) <= margin).all()


def test_without_noise_it_is_the_replay():
    problem = ag.problems.Tridiagonal(20_000, n_workers=N_WORKERS)  # several blocks
    trace = ag.simulate("ace", "linear", n_workers=N_WORKERS, steps=50)
    error, result = expected_error(trace, problem, 0.3), ag.replay(trace, problem, 0.3)
    assert not error.variance.any()
    np.testing.assert_allclose(error.bias, result.gradient_norm**2, rtol=1e-9)


def test_synchronous_sgd_reaches_the_stationary_variance():
    problem, stepsize = quadratic(), 0.4
    trace = ag.simulate("sync", "fixed", n_workers=N_WORKERS, steps=2000)
    scaled = stepsize * problem.spectrum
    expected = (problem.noise**2 / N_WORKERS * scaled / (2 - scaled)).sum()
    assert expected_error(trace, problem, stepsize).squared_gradient_norm[-1, 0] == pytest.approx(
        expected, rel=1e-9
    )


def test_overflow_is_infinite_and_spares_other_stepsizes():
    trace = ag.simulate("pure", "linear", n_workers=N_WORKERS, steps=2000)
    stable, unstable = expected_error(trace, quadratic(), [0.1, 50]).squared_gradient_norm.T
    assert np.isfinite(stable).all()
    assert unstable[-1] == np.inf
    assert not np.isnan(unstable).any()


@pytest.mark.parametrize(
    ("recipe", "reason"),
    [
        ("pure+adam", r"\+adam"),
        ("pure+top-k", r"\+top-k"),
        ("dc-asgd", "linear steps"),
        ("pure+local-adam", r"\+local-adam"),
        ("d-psgd", "one model"),
    ],
)
def test_other_steps_are_rejected(recipe, reason):
    trace = ag.simulate(recipe, "linear", n_workers=N_WORKERS, steps=5)
    with pytest.raises(ag.AsgradError, match=f"does not apply.*{reason}"):
        expected_error(trace, quadratic(), 0.1)


def test_sampling_noise_is_rejected():
    trace = ag.simulate("pure", "linear", n_workers=N_WORKERS, steps=5)
    problem = ag.problems.LeastSquares("breast-cancer", n_workers=N_WORKERS, batch=1)
    with pytest.raises(ag.AsgradError, match=r"does not apply.*additive noise, got LeastSquares"):
        expected_error(trace, problem, 0.1)
