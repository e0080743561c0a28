"""What is irrelevant to the methods changes neither their tuned settings nor the verdict."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems import dataset_problem

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]
METHODS = ("sync", "pure", "rennala")
SEEDS = range(3)
"""They rank by the time to a given target, by that to the default target and by the final loss."""


class Bowl(ag.Problem):
    """A noisy quadratic with f(x0) − f* = `scale` and f* = `offset`."""

    n_workers = 3
    dim = 4
    evaluates_gradient = False

    def __init__(self, seed, offset, scale):
        curvatures = np.random.default_rng(seed).uniform(0.05, 1, self.dim)
        self.curvatures = 2 * scale * curvatures / curvatures.sum()
        self.smoothness = self.curvatures.max()
        self.offset = offset
        self.noise = 0.1 * scale

    def gradient(self, x, worker, draw=0, rng=None):
        return self.curvatures * (x - 1) + self.noise * rng.standard_normal(self.dim)

    def loss(self, x):
        return self.curvatures @ (x - 1) ** 2 / 2 + self.offset


@cache
def rank(seed, methods=METHODS, offset=0.0, scale=1.0, threads=1, **options):
    rng = np.random.default_rng(seed)
    comparison = ag.compare(
        Bowl(seed, offset, scale),
        str(rng.choice(["linear", "exponential", "gamma:scale=sqrt"])),
        list(methods),
        metric="loss",
        target=(offset + 0.03 * scale, "auto", None)[seed % 3],
        until_time=int(rng.integers(40, 80)),
        evaluations=20,
        seed=seed,
        threads=threads,
        force=True,
        **options,
    )
    return comparison.rankings[0]


def assert_same(ranking, expected, offset=0.0, scale=1.0):
    assert ranking.winner == expected.winner
    assert set(ranking.unbeaten) == set(expected.unbeaten)
    for method, original in expected.outcomes.items():
        outcome = ranking.outcomes[method]
        assert outcome.parameter == original.parameter
        assert outcome.stepsize * scale == pytest.approx(original.stepsize)
        assert outcome.all_times == pytest.approx(original.all_times)
        assert outcome.miss == original.miss
        finals = (np.array(outcome.finals["loss"]) - offset) / scale
        assert finals == pytest.approx(original.finals["loss"])


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("change", [{"offset": 200}, {"offset": -3}, {"scale": 1e-4}], ids=str)
def test_unit_of_the_loss_changes_nothing(seed, change):
    assert_same(rank(seed, **change), rank(seed), **change)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_order_of_the_methods_changes_nothing(seed):
    assert_same(rank(seed, METHODS[::-1]), rank(seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_number_of_threads_changes_nothing(seed):
    assert_same(rank(seed, threads=3), rank(seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_resuming_changes_nothing(seed, tmp_path):
    rank(seed, METHODS[1:], out=tmp_path / "run")
    assert_same(rank(seed, out=tmp_path / "run", resume=True), rank(seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_tuning_subsample_does_not_slow_the_tuned_method(seed, monkeypatch):
    """The noise is skewed, so a subsample's loss is off by more than the target's margin of 2%."""
    rng = np.random.default_rng(seed)
    features = np.c_[rng.normal(size=(8000, 5)), np.ones(8000)]
    targets = features.sum(axis=1) / 2 + rng.lognormal(size=8000)
    problem = ag.problems.LeastSquares(features, targets, n_workers=2, split="shared", batch=64)
    target = 1.02 * problem.loss(np.linalg.lstsq(features, targets, rcond=None)[0])
    options = {"metric": "loss", "target": target, "until_time": 60, "seed": seed, "force": True}

    (full,) = ag.compare(problem, "fixed", ["sync"], **options).outcomes()
    monkeypatch.setattr(dataset_problem, "_MIN_SAMPLED_PRODUCTS", 0)
    assert problem.with_sampled_evaluation(2000, 0) is not problem
    (sampled,) = ag.compare(problem, "fixed", ["sync"], **options).outcomes()
    assert sampled.median_time <= 1.15 * full.median_time < np.inf
