"""The training accuracy and scores of a subsample count all samples equally."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from scipy import sparse

import asgrad as ag
from asgrad.experiments.comparison.measuring.subsample import evaluate_model
from asgrad.problems import Logistic, Perceptron, Softmax, dataset_problem

pytestmark = pytest.mark.usefixtures("no_warnings")

SIZES = np.array([400, 70, 25, 5])
OWNERS = np.repeat(np.arange(4), SIZES)
LABELS = np.repeat([0, 1, 0, 1], SIZES)
FEATURES = np.ones((500, 3))  # all samples of a shard are equal, so any subsample is exact
TRACE = ag.simulate("sync", "fixed", n_workers=4, steps=1)


def list_expected(problem, models):
    expected = [problem.accuracy(x) for x in models.T]
    assert set(np.round(expected, 9)) <= {0.85, 0.15}
    return expected


@pytest.mark.parametrize("kind", [Logistic, Softmax])
@pytest.mark.parametrize("is_sparse", [False, True])
def test_accuracy_is_that_of_all_samples(kind, is_sparse):
    features = sparse.hstack([FEATURES, sparse.csr_matrix((500, 60))]) if is_sparse else FEATURES
    problem = kind(features, LABELS, split=OWNERS, batch=4, evaluation_rows=40, x0="normal")
    result = ag.replay(TRACE, problem, [1e-6, 0.1, 1.0])
    assert_allclose(result.accuracy[-1], list_expected(problem, result.models))
    assert np.isnan(result.test_loss).all()


def test_training_weights_the_shards():
    problem = Logistic(FEATURES, LABELS, split=OWNERS, evaluation_rows=40, x0=[-1.0, 0, 0])
    run = ag.train(problem, "sync", 1e-3, workers=ag.Virtual("fixed"), steps=1)
    assert_allclose(run.accuracy, 0.85)


@pytest.mark.parametrize("kind", [Logistic, Perceptron])
def test_subsample_of_tuning_weights_the_shards(kind, monkeypatch):
    monkeypatch.setattr(dataset_problem, "_MIN_SAMPLED_PRODUCTS", 0)
    problem = kind(FEATURES, LABELS, split=OWNERS, batch=4, x0="normal")
    sampled = problem.with_sampled_evaluation(40, 0)
    assert sampled is not problem
    assert_allclose(
        evaluate_model(sampled)["accuracy"], list_expected(problem, problem.x0[:, None])
    )


@pytest.mark.parametrize(
    ("kind", "options"), [(Logistic, {}), (Perceptron, {"gradient_norm": False})]
)
def test_score_gets_a_uniform_sample(kind, options):
    problem = kind(FEATURES, LABELS, split=OWNERS, batch=4, evaluation_rows=200, **options)
    labels, _ = problem._make_predictor().predict(problem.x0)
    assert labels.size == 200
    assert labels.mean() == pytest.approx(0.15, abs=0.06)  # pooling the shards gives 55 / 130


def test_nearly_equal_shards_are_pooled():
    rng = np.random.default_rng(0)
    data = rng.normal(size=(101, 3)), rng.integers(2, size=101)
    problem = Logistic(*data, n_workers=4, evaluation_rows=32, x0="normal")
    accuracy = ag.replay(TRACE, problem, 0.1).accuracy
    assert_array_equal(accuracy, np.round(32 * accuracy) / 32)
