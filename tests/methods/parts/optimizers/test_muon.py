"""Muon on models with tensors, against an SVD-based reference and PyTorch."""

from __future__ import annotations

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from support import reference

pytestmark = pytest.mark.slow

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


POLAR_EXPRESS = [
    (8.156554524902461, -22.48329292557795, 15.878769915207462),
    (4.042929935166739, -2.808917465908714, 0.5000178451051316),
    (3.8916678022926607, -2.772484153217685, 0.5060648178503393),
    (3.285753657755655, -2.3681294933425376, 0.46449024233003106),
    (2.3465413258596377, -1.7097828382687081, 0.42323551169305323),
]


class AuthorsMuon(reference.Muon):
    """The rule of Ringmaster LMO's authors, with the polynomials applied to singular values."""

    def lmo(self, tensor):
        if tensor.ndim < 2:
            return tensor.ravel()
        matrix = tensor.reshape(len(tensor), -1)
        u, s, vt = np.linalg.svd(matrix, full_matrices=False)
        s = s / (math.hypot(*s) + 1e-7)
        for a, b, c in POLAR_EXPRESS:
            s = a * s + b * s**3 + c * s**5
        return (u * s @ vt).ravel() * max(1, len(u) / vt.shape[1]) ** 0.5


@pytest.mark.parametrize(
    "shapes", [((9, 5), (5,), (2, 7), (3, 2, 2, 2), (1, 4), (3, 1), (), (2, 2)), ()], ids=str
)
@pytest.mark.slow
def test_authors_rule_matches_svd_reference(shapes):
    layout = shapes or ((1, 9),)  # a model without shapes is one row
    problem, recipe = Tensors(layout, n_flat=4), "ringmaster-lmo:momentum=0.8"
    problem.shapes = shapes
    x, muon = problem.x0, AuthorsMuon(0.8, layout)
    for _ in range(STEPS):
        x = muon(x, problem.full_gradient(x), 0.1, 0)
    run = ag.train(problem, recipe, 0.1, steps=STEPS)
    assert_allclose(run.model, x, rtol=0, atol=1e-9)
    assert_array_equal(ag.replay(run.trace, problem, [0.02, 0.1]).models[:, 1], run.model)


def test_authors_rule_has_five_iterations(error_line):
    assert "iterations" in error_line(lambda: ag.optimizers.Muon(iterations=6, rule="authors"))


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


@pytest.mark.parametrize(("dtype", "tiny"), [("float32", 1e-25), ("float64", 1e-200)])
@pytest.mark.parametrize(
    ("iterations", "weight", "is_flushed"), [(5, 1.0, True), (6, 1.0, False), (5, 0.0, False)]
)
def test_dead_unit_is_skipped_only_if_it_cannot_move(dtype, tiny, iterations, weight, is_flushed):
    x, d = np.random.default_rng(0).normal(size=(2, 12, 1)).astype(dtype)
    x[:3], d[:3] = weight, tiny * d[:3]
    memory, muon = np.zeros((4, 12, 1), dtype), ag.optimizers.Muon(0.5, iterations)
    type(muon).kernel(muon.parameters_for(12, ((4, 3),)), np.ones(1, dtype), 0, 0, d, memory, x, x)
    assert_array_equal(memory[0], d / 2)
    assert memory[1, :3].any() != is_flushed  # the orthogonalized momentum
    assert (x[:3] == weight).all() == (weight != 0)
