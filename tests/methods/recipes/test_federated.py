"""FedAvg and FedProx against a NumPy loop that averages the workers' models."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.typical_stepsize import get_typical_stepsize

COUNTS, ROUNDS, Q, ETA, SEED = [5, 20, 11], 6, 4, 0.2, 2
OPTIONS = f"local_steps={Q},local_stepsize={ETA}"


def make_problem() -> ag.Problem:
    """Return least squares on workers with `COUNTS` samples."""
    rng = np.random.default_rng(0)
    data = rng.normal(size=(sum(COUNTS), 3)), rng.normal(size=sum(COUNTS))
    return ag.problems.LeastSquares(data, n_workers=3, split=np.repeat([0, 1, 2], COUNTS), batch=2)


@pytest.mark.parametrize(
    ("text", "mu", "weights"),
    [
        (f"fedavg:{OPTIONS}", 0.0, None),
        (f"fedavg:{OPTIONS},weighted=true", 0.0, COUNTS),
        (f"fedavg:{OPTIONS}+sample-weights:1/2/7", 0.0, [1, 2, 7]),
        (f"fedprox:mu=1.5,{OPTIONS}", 1.5, None),
        (f"fedprox:mu=1.5,{OPTIONS},weighted=true", 1.5, COUNTS),
    ],
)
def test_stepsize_one_averages_local_models(text, mu, weights):
    problem, key = make_problem(), stream_key(SEED, Purpose.GRADIENT)
    x = problem.x0
    for k in range(ROUNDS):
        local = np.tile(x, (3, 1))
        for worker, y in enumerate(local):
            for draw in range(k * Q, (k + 1) * Q):
                y -= ETA * (problem.gradient(y, worker, draw, key=key) + mu * (y - x))
        x = np.average(local, axis=0, weights=weights)
    trace = ag.simulate(text, "exponential", n_workers=3, steps=ROUNDS, seed=SEED)
    assert_allclose(ag.replay(trace, problem, 1.0).models[:, 0], x, rtol=1e-12)
    run = ag.train(problem, text, 1.0, steps=ROUNDS, seed=SEED)
    assert_allclose(run.model, x, rtol=1e-12)
    assert_array_equal(ag.replay(run.trace, problem, 1.0).models[:, 0], run.model)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("fedavg:weighted=true", "the problem has no sample_counts"),
        ("fedavg+sample-weights:1/2", "one value for each of the 3 workers, got 2"),
        ("fedavg+sample-weights:1/0/2", "counts must be"),
        ("fedavg:local_stepsize=0", "FedAvg: local_stepsize must be"),
        ("sync+local-steps:stepsize=0,pseudo_gradient=true", "LocalSteps: stepsize must be"),
    ],
)
def test_rejects_invalid_settings(text, line, error_line):
    problem = ag.problems.Tridiagonal(4, n_workers=3)
    assert line in error_line(lambda: ag.train(problem, text, 1.0, steps=1))


def test_no_theorem_is_applied_to_pseudo_gradients(error_line):
    """The local-steps theorem is for γ times the sum of the gradients."""
    trace = ag.simulate("fedavg", "fixed", n_workers=3, steps=2)
    assert "pseudo_gradient" in error_line(lambda: ag.theory.certify(trace, make_problem(), 1.0))


@pytest.mark.parametrize(
    ("text", "expected"),
    [("fedavg+nesterov", 1.0), ("fedavg+adam", None), ("fedavg+muon", 0.004), ("fedbuff", None)],
)
def test_typical_stepsize(text, expected):
    assert get_typical_stepsize(parse_recipe("test", text)) == expected


def test_default_grid_contains_plain_averaging():
    """Whatever L is, because a pseudo-gradient already contains the local stepsize."""
    problem = ag.problems.Quadratic([3e4, 1e4], n_workers=2)
    result = ag.compare(problem, "fixed", ["fedavg:local_stepsize=1e-5"], until_time=30, seeds=1)
    assert 1.0 in next(iter(result.results.values())).stepsizes
