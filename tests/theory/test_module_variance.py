"""σ² of PyTorch modules, checked against all possible batches and against a formula."""

from itertools import combinations

import numpy as np
import pytest
import torch
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from asgrad.theory import constants, estimate_constants

pytestmark = pytest.mark.slow

INPUTS = torch.from_numpy(np.random.default_rng(0).normal(size=(9, 3)))
LABELS = torch.arange(9) % 2


def make_problem(layer=None, batch=3, **options):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(3, 4), layer or nn.Tanh(), nn.Linear(4, 2)).double()
    return TorchProblem(module, nn.CrossEntropyLoss(), (INPUTS, LABELS), batch=batch, **options)


def compute_variance(module, rows):
    """Return the variance of the gradient over all batches of three of the `rows`."""
    gradients = []
    for batch in map(list, combinations(rows, 3)):
        loss = nn.functional.cross_entropy(module(INPUTS[batch]), LABELS[batch])
        gradients.append(
            nn.utils.parameters_to_vector(torch.autograd.grad(loss, module.parameters()))
        )
    return float(torch.stack(gradients).var(0, correction=0).sum())


@pytest.mark.parametrize(
    ("split", "shards"), [("shared", [range(9)] * 2), ([0] * 3 + [1] * 6, [range(3), range(3, 9)])]
)
def test_variance_over_all_batches(split, shards):
    problem = make_problem(n_workers=2, split=split)
    points = [problem.x0, 3 * problem.x0]
    expected = [
        max(compute_variance(problem.module_at(x), rows) for x in points) for rows in shards
    ]
    np.testing.assert_allclose(estimate_constants(problem, points, f_star=0).variances, expected)


def test_certificate_sees_a_rare_input():
    """At w = 0, a sample with the input a and the label 0 has the gradient a / 2."""
    inputs = torch.where(torch.arange(500) == 7, 100.0, 0.0)[:, None]
    module = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Flatten(0))
    data = inputs, torch.zeros(500)
    problem = TorchProblem(
        module, nn.BCEWithLogitsLoss(), data, n_workers=1, batch=1, x0="zeros", gradient_norm=True
    )
    assert estimate_constants(problem, n_samples=30, f_star=0).variance == pytest.approx(0.1**2)
    trace = ag.simulate("sync", "fixed", n_workers=1, steps=5)
    certificate = ag.theory.certify(trace, problem, 1e-3, along=False)
    assert certificate.constants.variance == pytest.approx(50**2 / 500 - 0.1**2)
    assert "sampled" not in str(certificate)


def test_uncovered_and_large_modules_are_sampled(monkeypatch):
    def count_batches(problem):
        return estimate_constants(problem, f_star=0).source("variance").n_samples

    for layer in (nn.ReLU(), nn.BatchNorm1d(4), nn.Dropout()):
        assert count_batches(make_problem(layer, n_workers=1)) == 30
    monkeypatch.setattr(constants, "_MAX_MODULE_SAMPLES", 8)
    assert count_batches(make_problem(n_workers=1)) == 30
    assert count_batches(make_problem(n_workers=1, batch=None)) == 0
