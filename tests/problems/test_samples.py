"""The operations on row numbers that all families of problems share."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.fingerprint import fingerprint
from asgrad.problems.samples import Limit, Samples
from asgrad.problems.split import Shards

BOUNDS = np.array([0, 20, 28, 30])
SAMPLES = Samples(Shards(100 + np.arange(30), BOUNDS), n_test=12, batch=4, origin=None)
ROWS, LABELS = np.random.default_rng(0).normal(size=(40, 16)), np.arange(40) % 2


def test_subsample_permutes_each_shard_and_then_the_test_set():
    rng = generator(stream_key(7, Purpose.EVALUATION))
    rows = [rng.permutation(20)[:3], 20 + rng.permutation(8)[:3], 28 + rng.permutation(2)]
    chosen = SAMPLES.subsample(Limit(9, 7))
    assert_array_equal(chosen.training, np.concatenate(rows))
    assert_array_equal(chosen.kept_test, rng.permutation(12)[:9])
    assert_array_equal(chosen.shards.order, 100 + chosen.training)
    assert chosen.shards.sizes.tolist() == [3, 3, 2]


@pytest.mark.parametrize(("refills", "sizes"), [(False, [10, 4, 1]), (True, [20, 8, 2])])
def test_validation_takes_its_share_of_each_shard(refills, sizes):
    held = SAMPLES.hold_out(0.5, refills)
    assert held.shards.sizes.tolist() == sizes
    assert sorted([*set(held.training), *held.test]) == list(range(30))
    assert_array_equal(np.digitize(held.training, BOUNDS), np.repeat([1, 2, 3], sizes))


def test_pooling_and_larger_batches_move_no_rows():
    pooled = SAMPLES.pool()
    assert pooled.shards.bounds.tolist() == [0, 30]
    assert pooled.training is None
    assert [SAMPLES.enlarge_batches(factor).batch for factor in (2, 4, 5)] == [8, 16, 0]


def test_networks_are_not_linear_models():
    for network in (ag.problems.Perceptron, ag.problems.ConvNet):
        assert not issubclass(network, ag.problems.LinearModel)


@pytest.mark.parametrize(
    ("kind", "options", "gradient", "evaluation"),
    [
        ("Softmax", {}, "linear.gradient", "linear.evaluate"),
        ("Perceptron", {}, "perceptron._gradient", "perceptron._evaluate"),
        (
            "Perceptron",
            {"gradient_norm": False},
            "perceptron._gradient",
            "_forward_evaluation.make_evaluation.<locals>.without_gradient_norm",
        ),
    ],
)
def test_fingerprints_name_the_kernels_as_stored_runs_do(kind, options, gradient, evaluation):
    problem = getattr(ag.problems, kind)(ROWS, LABELS, n_workers=2, **options)
    expected = f"asgrad.problems.{gradient}, asgrad.problems.{evaluation}"
    assert fingerprint(problem)["kernels"] == expected
