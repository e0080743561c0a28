"""The closed form of σ², checked against all possible batches."""

import tracemalloc
from functools import partial
from itertools import combinations, pairwise

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.problems import LeastSquares, Logistic, Perceptron, Softmax
from asgrad.theory import estimate_constants, linear_variance
from asgrad.theory.bound_inputs import ProblemDifficulty
from asgrad.theory.linear_variance import compute_variances, has_exact_variance

pytestmark = pytest.mark.slow


class Named(Logistic):
    label = "a subclass with the built-in gradient"


@pytest.mark.parametrize("split", ["shared", [0] * 3 + [1] * 6])
@pytest.mark.parametrize(
    ("kind", "n_classes"),
    [
        (LeastSquares, 9),
        (partial(Logistic, regularization=0.1), 2),
        (Named, 2),
        (Softmax, 3),
        (partial(Perceptron, hidden=()), 3),
    ],
)
def test_variance_over_all_batches(kind, n_classes, split, monkeypatch):
    monkeypatch.setattr(linear_variance, "_MAX_SLOPES", 4)
    rng = np.random.default_rng(n_classes)
    a = sparse.random(9, 5, 0.7, "csr", np.float32, random_state=rng)
    make = partial(kind, a, np.arange(9) % n_classes)
    problem, single = make(n_workers=2, split=split, batch=3), make(split=np.arange(9), batch=1)
    x = rng.normal(size=problem.dim)
    each = [single.local_gradient(x, int(i)) for i in problem.shards.order]
    expected = [
        np.mean(list(combinations(each[first:end], 3)), axis=1).var(axis=0).sum()
        for first, end in pairwise(problem.shards.bounds)
    ]
    constants = estimate_constants(problem, [x], f_star=0)
    np.testing.assert_allclose(constants.variances, np.resize(expected, 2), rtol=1e-6)


def test_certificates_and_reports_see_a_rare_target():
    problem = LeastSquares(np.ones((1000, 1)), 100.0 * (np.arange(1000) == 7), n_workers=1, batch=1)
    trace = ag.simulate("sync", "fixed", n_workers=1, steps=20)
    exact = ag.theory.certify(trace, problem, 0.1, along=False)
    assert exact.constants.variance == pytest.approx(100**2 / 1000 - 0.1**2)
    assert ProblemDifficulty.of(problem, 1).constants.variance == exact.constants.variance
    assert "is sampled" not in str(exact)
    assert estimate_constants(problem).variance == exact.constants.variance
    sampled = estimate_constants(problem, n_samples=30)
    assert sampled.variance == pytest.approx(0.1**2)
    for output in (sampled, ag.methods.Sync().rate(sampled, 20, trace)):
        assert "30 batches per worker" in str(output)


def test_bound_from_a_sampled_variance_is_only_an_estimate():
    features = np.where(np.arange(1000) == 7, 100.0, 0.01)[:, None]
    problem = Logistic(features, np.arange(1000) % 2, n_workers=1, batch=1)
    trace = ag.simulate("sync", "fixed", n_workers=1, steps=20)
    for n_samples in (None, 30):
        constants = estimate_constants(problem, n_samples=n_samples)
        certificate = ag.theory.certify(trace, problem, 1e-3, constants=constants, along=False)
        claim = str(certificate).splitlines()[0]
        assert certificate.best.holds
        assert ("in expectation" in claim) == (n_samples is None)
        for text in (claim, repr(certificate), str(certificate.trace_bound)):
            assert ("a sampled σ²" in text) == (n_samples == 30)


def test_networks_and_reshuffling_are_sampled():
    data = np.eye(4), [0, 1, 0, 1]
    assert not has_exact_variance(Perceptron(*data, n_workers=1, batch=1))
    assert not has_exact_variance(Logistic(*data, n_workers=1, batch=1, reshuffle=True))


def test_memory_on_wide_sparse_data():
    n, dim = 2000, 200_000
    problem = LeastSquares(sparse.eye(n, dim, format="csr"), np.ones(n), n_workers=1, batch=1)
    models = np.zeros((dim, 1))
    assert compute_variances(problem, models) == pytest.approx([1 - 1 / n])
    tracemalloc.start()
    compute_variances(problem, models)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 5 * models.nbytes
