"""Equal Dirichlet shards, initial models per seed, and validation sets of compiled problems."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.experiments.sweeps.config import SweepConfig
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.split import split

DATA = np.arange(1.0, 201)[:, None] / 200, np.arange(200) % 3
"""A sample's only feature identifies it."""


@pytest.mark.parametrize("alpha", [1e-9, 0.1, 1, 100])
def test_equal_dirichlet_shards_have_the_concentration_of_alpha(alpha):
    """Two samples of a worker share their class with probability (α + 1)/(10 α + 1)."""
    labels = np.arange(20_007) % 10
    data = ag.problems.Dataset(sparse.csr_matrix((labels.size, 1)), labels.astype(float))
    shards = split(data, 1000, "dirichlet", alpha=alpha, equal=True)
    assert set(shards.sizes) == {20}
    assert np.unique(shards.order).size == 20_000
    counts = np.eye(10)[labels[shards.order]].reshape(1000, 20, 10).sum(axis=1)
    shared = (counts * (counts - 1)).sum(axis=1).mean() / (20 * 19)
    assert shared == pytest.approx((alpha + 1) / (10 * alpha + 1), rel=0.05)


@pytest.mark.parametrize("other", ["label", "shared"])
def test_equal_applies_to_every_split(other):
    splits = {"split": [other, "dirichlet"]}
    compared = CompareConfig.read(None, splits | {"equal": True}).build_problems().values()
    points = SweepConfig.read(None, {"equal": True}, splits).point_configs().values()
    for first, dirichlet in (compared, [config.build_problems() for config, _ in points]):
        assert np.ptp(first.sample_counts) == 0
        assert np.ptp(dirichlet.sample_counts) == 0


@pytest.mark.parametrize("partition", [{"split": "label"}, {"split": "dirichlet", "equal": True}])
@pytest.mark.parametrize(("name", "x0"), [("Softmax", "normal"), ("Perceptron", None)])
def test_redrawn_problem_is_that_of_the_shifted_seed(name, x0, partition):
    def build(**options):
        return getattr(ag.problems, name)(
            *DATA, n_workers=7, batch=2, x0=x0, **partition, **options
        )

    problem = build(seed=2, redraw_x0=True)
    assert fingerprint(problem.redraw(1).redraw(2)) == fingerprint(build(seed=5, redraw_x0=True))
    assert not np.array_equal(problem.redraw(3).x0, problem.x0)
    assert np.array_equal(build(seed=2).redraw(3).x0, problem.x0)
    assert "own initial model" in problem.redraw_note
    assert "redraw_x0 = False" in difference(fingerprint(build(seed=2)), fingerprint(problem))


def test_fixed_model_cannot_be_redrawn(error_line):
    assert "pass x0='normal'" in error_line(lambda: ag.problems.Softmax(*DATA, redraw_x0=True))


@pytest.mark.parametrize("how", ["shared", "dirichlet", np.arange(200) % 4])
@pytest.mark.parametrize("seed", [0, 3])
def test_validation_set_is_taken_from_each_workers_training_data(how, seed):
    original = ag.problems.LeastSquares(*DATA, n_workers=4, split=how, test=0.2)
    problem = original.redraw(seed)
    tuned = original._with_validation(0.25).redraw(seed)
    held = tuned.test_features.data
    assert held.size == 40
    refilled = original._with_validation(0.25, refills=True).redraw(seed)
    assert np.array_equal(refilled.test_features.data, held)
    assert sorted([*held, *tuned.features.data]) == sorted(problem.features.data)
    for worker in range(4):
        kept, shard = (set(each.for_worker(worker).features.data) for each in (tuned, problem))
        assert kept <= shard
        repeated = refilled.for_worker(worker).features.data
        assert (set(repeated), repeated.size) == (kept, len(shard))
        assert abs(len(kept) - 0.75 * len(shard)) < 1
    targets = (np.round(200 * held) - 1) % 3
    assert tuned.test_loss(np.ones(1)) == pytest.approx(np.mean((held - targets) ** 2) / 2)
