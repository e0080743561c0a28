"""Muon on models with tensors, against an SVD-based reference and PyTorch."""

from __future__ import annotations

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from support import reference

STEPS = 8


class Tensors(ag.Problem):
    """½ Σ a (x − c)² on a model with the given tensor shapes; a = 0 on the last `n_flat` values."""

    n_workers = 1

    def __init__(self, shapes, n_flat=0):
        self.shapes, self.dim = shapes, sum(map(math.prod, shapes))
        rng = np.random.default_rng(0)
        self.a, self.c = rng.uniform(0.5, 2.0, self.dim), rng.normal(size=self.dim)
        self.a[self.dim - n_flat :] = 0.0

    def gradient(self, x, worker, draw=0, rng=None):
        return self.full_gradient(x)

    def full_gradient(self, x):
        return self.a * (x - self.c)

    def loss(self, x):
        return float(self.a @ (x - self.c) ** 2 / 2)


def final_models(problem, part, stepsizes, **options):
    """Return the models after `STEPS` steps, of shape (dim, n_stepsizes)."""
    trace = ag.simulate(f"pure+{part}", "fixed", n_workers=1, steps=STEPS)
    return ag.replay(trace, problem, stepsizes, **options).models


@pytest.mark.parametrize(("dtype", "atol"), [("float64", 1e-11), ("float32", 1e-4)])
@pytest.mark.parametrize(
    "shapes", [((9, 5), (5,), (2, 7), (3, 2, 2, 2), (1, 4), (2, 2)), ((6, 6),)], ids=str
)
@pytest.mark.slow
def test_matches_svd_reference(shapes, dtype, atol):
    """Tall, wide and square matrices, a kernel, vectors, and a matrix without gradient."""
    problem, stepsizes = Tensors(shapes, n_flat=4), [0.02, 0.1]
    models = final_models(problem, "muon:momentum=0.8", stepsizes, dtype=dtype)
    for lane, stepsize in enumerate(stepsizes):
        x, muon = problem.x0, reference.Muon(0.8, shapes)
        for _ in range(STEPS):
            x = muon(x, problem.full_gradient(x), stepsize, 0)
        assert_allclose(models[:, lane], x, rtol=0, atol=atol)
    run = ag.train(problem, "pure+muon:momentum=0.8", 0.1, steps=STEPS, dtype=dtype)
    assert_array_equal(run.model, models[:, 1])


def test_matches_torch_up_to_bfloat16():
    """PyTorch does not rescale the stepsize of a wide matrix."""
    torch = pytest.importorskip("torch")
    if not hasattr(torch.optim, "Muon"):
        pytest.skip("this version of PyTorch has no Muon")
    problem = Tensors(((4, 12),))
    x = torch.zeros(4, 12, dtype=torch.float64)
    optimizer = torch.optim.Muon([x], lr=0.05, weight_decay=0.1)
    for _ in range(STEPS):
        x.grad = torch.from_numpy(problem.full_gradient(x.numpy().ravel()).reshape(4, 12))
        optimizer.step()
    ours = final_models(problem, "muon:weight_decay=0.1", 0.05)[:, 0]
    assert np.linalg.norm(ours - x.numpy().ravel()) < 0.03 * np.linalg.norm(ours)
