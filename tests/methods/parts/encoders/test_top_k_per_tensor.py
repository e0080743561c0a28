"""Top-K that selects within each tensor."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.encoders import TopK
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.settings import list_untuned_parameters

SHAPES = (3, 7), (), (0,), (70, 90), (5,), (2, 3, 4)
SIZES = [math.prod(shape) for shape in SHAPES]


def sparsify(g: np.ndarray, sizes: list[int], share: float) -> np.ndarray:
    result = g.copy()
    for tensor in np.split(result, np.cumsum(sizes)[:-1]):
        k = max(1, int(share * tensor.size + 0.5))
        tensor[np.argsort(-abs(tensor), kind="stable")[k:]] = 0
    return result


class Bowl(ag.Problem):
    """f(x) = ‖x‖²/2, from a start with ties and zeros."""

    dim, n_workers, shapes = sum(SIZES), 1, SHAPES
    x0 = np.random.default_rng(0).standard_normal(dim).round(1)

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


@pytest.mark.parametrize("share", [0.01, 0.3, 1.0])
def test_feedback_matches_numpy_in_replay_and_on_threads(share):
    recipe = f"hogwild+top-k:share={share},feedback=true,per_tensor=true"
    x, residual = Bowl.x0, 0.0
    for _ in range(6):
        sent = sparsify(x + residual, SIZES, share)
        x, residual = x - 0.25 * sent, x + residual - sent
    run = ag.train(Bowl(), recipe, 0.25, steps=6, evaluate_every=None)
    np.testing.assert_array_equal(run.model, x)
    np.testing.assert_array_equal(ag.replay(run.trace, Bowl(), [0.1, 0.25]).models[:, 1], x)


@pytest.mark.parametrize(("shapes", "sizes"), [(SHAPES, SIZES), ((), [40])])
def test_payload_and_error_bound(shapes, sizes):
    dim = sum(sizes)
    encoder = TopK(0.1, per_tensor=True).fitted(Bowl.dim, SHAPES).fitted(dim, shapes)
    g = np.random.default_rng(1).standard_normal((dim, 1))
    expected, scratch = sparsify(g[:, 0], sizes, 0.1), np.zeros(encoder.n_scratch(dim), np.int64)
    TopK.kernel(encoder.parameters(), g, 0, 0, 0, np.zeros((0, dim, 1)), scratch)
    payload = encoder.pack(g, scratch)
    assert len(payload) == encoder.n_bytes(dim, 8) == 12 * np.count_nonzero(expected)
    np.testing.assert_array_equal(encoder.unpack(payload, dim, "float64")[:, 0], expected)
    # The worst gradient is constant on one tensor, and zero elsewhere.
    worst = max(1 - sparsify(np.ones(size), [size], 0.1).mean() for size in sizes if size)
    assert encoder.contraction(dim) == pytest.approx(worst)


def test_count_is_rejected(error_line):
    assert "per_tensor needs share instead of k" in error_line(lambda: TopK(k=3, per_tensor=True))


def test_only_users_own_switches_are_listed_as_untuned():
    @dataclass(frozen=True)
    class Layered(ag.encoders.Clip):
        per_tensor: bool = False

    listed = list_untuned_parameters(parse_recipe("test", "pure+private-momentum+top-k"), 4)
    assert listed == ["momentum=0.9", "share=0.01", "feedback=false"]
    own = ag.Recipe(ag.methods.Pure(), encoder=Layered())
    assert "per_tensor=false" in list_untuned_parameters(own, 4)
