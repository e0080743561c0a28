"""Tests of test sets and held-out fractions."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from scipy import special, stats

import asgrad as ag
from asgrad.errors import ArgumentTypeError
from asgrad.problems import LeastSquares, Logistic, Softmax, Tridiagonal, load

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
ROWS, LABELS = RNG.normal(size=(90, 4)), RNG.choice([2.0, 5.0, 9.0], 90)
TEST_ROWS, TEST_LABELS = RNG.normal(size=(31, 4)), RNG.choice([2.0, 5.0, 9.0], 31)
OPTIONS = {"n_workers": 3, "split": "contiguous", "regularization": 0.1}


def test_metrics_use_test_set():
    """The test loss has no regularizer, and the test set does not change f or its gradients."""
    x = np.random.default_rng(1).normal(size=12)
    plain = Softmax(ROWS, LABELS, **OPTIONS)
    problem = Softmax(ROWS, LABELS, test=(TEST_ROWS, TEST_LABELS), **OPTIONS)
    scores, right = TEST_ROWS @ x.reshape(4, 3), np.searchsorted([2, 5, 9], TEST_LABELS)
    losses = special.logsumexp(scores, axis=1) - scores[np.arange(31), right]
    assert problem.test_loss(x) == pytest.approx(losses.mean(), rel=1e-13)
    assert problem.accuracy(x) == (scores.argmax(axis=1) == right).mean()
    assert problem.loss(x) == plain.loss(x)
    np.testing.assert_array_equal(problem.full_gradient(x), plain.full_gradient(x))
    for worker in range(3):
        np.testing.assert_array_equal(problem.gradient(x, worker), plain.gradient(x, worker))
    assert problem.smoothness == plain.smoothness
    assert np.isnan(plain.test_loss(x))
    assert problem.notes == ("31 samples of data are used for testing",)


def test_test_loss_of_regression_and_logistic():
    x = np.array([1.0, -2.0, 0.5, 0.25])
    problem = LeastSquares(ROWS, LABELS, test=(TEST_ROWS, TEST_LABELS), **OPTIONS)
    assert problem.test_loss(x) == pytest.approx(
        ((TEST_ROWS @ x - TEST_LABELS) ** 2).mean() / 2, rel=1e-13
    )
    assert np.isnan(problem.accuracy(x))
    signs = np.where(TEST_LABELS > 2, 1.0, -1.0)
    problem = Logistic(ROWS, LABELS > 2, test=(TEST_ROWS, TEST_LABELS > 2), **OPTIONS)
    margins = signs * (TEST_ROWS @ x)
    assert problem.test_loss(x) == pytest.approx(np.logaddexp(0, -margins).mean(), rel=1e-13)
    assert problem.accuracy(x) == (margins > 0).mean()


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_replay_reports_test_loss_per_lane(dtype):
    problem = Softmax(ROWS, LABELS, test=0.3, batch=4, **OPTIONS)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=3, steps=40)
    result = ag.replay(trace, problem, [0.01, 0.5, 1e30], evaluations=4, dtype=dtype)
    for lane in (0, 1):
        model = result.models[:, lane].astype(float)
        assert result.test_loss[-1, lane] == pytest.approx(problem.test_loss(model), rel=1e-5)
        assert result.accuracy[-1, lane] == problem.accuracy(model)
    assert result.test_loss[0] == pytest.approx(np.log(3))
    assert np.isnan(result.test_loss[-1, 2])  # it has diverged
    none = ag.replay(trace, Tridiagonal(8, n_workers=3), 0.1, evaluations=4)
    assert none.test_loss.shape == none.loss.shape
    assert np.isnan(none.test_loss).all()


def test_compare_reports_test_loss():
    problem = Softmax(ROWS, LABELS, test=0.3, **OPTIONS)
    actual = ag.compare(problem, ag.times.Linear(), ["sync"], steps=5, seeds=1, threads=2)
    result = actual.results["", "sync", 0]
    assert result.test_loss.shape == result.loss.shape
    assert np.isfinite(result.test_loss[-1, 0])


def test_holdout_is_seeded_uniform_and_keeps_order():
    """Sample k has the feature value k, which identifies it."""
    rows, targets = np.arange(1.0, 41.0)[:, None], np.arange(40.0)

    def parts(seed):
        problem = LeastSquares(rows, targets, test=0.25, n_workers=2, split="contiguous", seed=seed)
        training, test = problem.features.toarray()[:, 0], problem.test_features.toarray()[:, 0]
        np.testing.assert_array_equal(problem.targets, training - 1)
        np.testing.assert_array_equal(problem.test_targets, test - 1)
        return training, test

    training, test = parts(0)
    assert test.size == 10
    assert (np.diff(training) > 0).all()
    np.testing.assert_array_equal(np.sort(np.concatenate([training, test])), rows[:, 0])
    np.testing.assert_array_equal(parts(0)[1], test)
    assert set(parts(1)[1]) != set(test)
    counts = np.zeros(41)
    for seed in range(200):
        counts[parts(seed)[1].astype(int)] += 1
    assert stats.chisquare(counts[1:]).pvalue > 1e-3


def test_holdout_keeps_owners():
    targets = np.arange(60.0) % 3
    problem = LeastSquares(np.ones((60, 1)), targets, split=targets, test=0.25)
    assert problem.shards.sizes.sum() == 45
    np.testing.assert_array_equal(problem.targets, np.repeat([0, 1, 2], problem.shards.sizes))


def test_reordered_test_columns_are_rejected(error_line):
    rows, signs = pd.DataFrame(np.eye(4), columns=list("abcd")), np.ones(4)
    LeastSquares(rows, signs, test=(rows, signs), n_workers=1)
    LeastSquares(rows, signs, test=(rows.to_numpy(), signs), n_workers=1)
    other = (rows[["a", "c", "b", "d"]], signs)
    text = error_line(lambda: LeastSquares(rows, signs, test=other, n_workers=1))
    assert "got 'c' instead of 'b'. Use test[training.columns]" in text


def test_holdout_size_is_reported():
    problem = Softmax("digits", test=0.2, n_workers=4)
    assert problem.notes == ("359 of 1797 samples are held out at random for testing",)
    assert problem.label == "softmax on digits, 4 workers, split shuffled, 359 test rows"
    assert problem.targets.size == 1438


TRAINING = "1 1:1 3:2\n-1 2:1\n1 1:3\n-1 3:1\n"


@pytest.mark.parametrize(
    ("text", "rows", "message"),
    [
        ("1 1:5\n-1 2:7\n", [[5, 0, 0], [0, 7, 0]], ""),  # fewer features
        ("1 1:5 3:1\n-1 9:7\n", [[5, 0, 1], [0, 0, 0]], ", ignoring 6 features that are not in"),
    ],
)
def test_test_file_features_are_aligned(tmp_path, text, rows, message):
    (tmp_path / "a.svm").write_text(TRAINING)
    (tmp_path / "a.t").write_text(text)
    problem = Logistic(tmp_path / "a.svm", test=str(tmp_path / "a.t"), n_workers=2)
    np.testing.assert_array_equal(problem.test_features.toarray(), rows)
    assert problem.notes[-1].startswith(f"2 samples of a are used for testing{message}")
    given = load(tmp_path / "a.t")
    before = given.features.toarray()
    Logistic(tmp_path / "a.svm", test=given, n_workers=2)
    np.testing.assert_array_equal(given.features.toarray(), before)  # not modified


def test_test_file_uses_index_base_of_training_file(tmp_path, error_line):
    (tmp_path / "zero.svm").write_text("1 0:1 2:2\n-1 1:1\n")
    (tmp_path / "one.svm").write_text("1 1:5\n-1 2:7\n")
    problem = Logistic(tmp_path / "zero.svm", test=tmp_path / "one.svm", n_workers=2)
    np.testing.assert_array_equal(problem.test_features.toarray(), [[0, 5, 0], [0, 0, 7]])
    text = error_line(
        lambda: Logistic(tmp_path / "one.svm", test=tmp_path / "zero.svm", n_workers=2)
    )
    assert "index 0 occurs in zero and not in one" in text


@pytest.mark.parametrize(
    ("test", "message"),
    [
        (0.0, "a test fraction must be between 0 and 1, got 0"),
        (1, "a test fraction must be between 0 and 1, got 1"),
        (-0.5, "a test fraction must be between 0 and 1, got -0.5"),
        (float("nan"), "a test fraction must be between 0 and 1, got nan"),
        (0.001, "both training and testing, got 0 test samples out of 90"),
        (0.999, "both training and testing, got 90 test samples out of 90"),
        ("nowhere.t", "no file nowhere.t"),
        ((TEST_ROWS[:, :3], TEST_LABELS), "same 4 features as the training data, got 3"),
        ((TEST_ROWS, TEST_LABELS + 1), "must be classes of the training data, got "),
        ((TEST_ROWS, TEST_LABELS[:-1]), "one target per row"),
    ],
)
def test_invalid_test_set_is_rejected(error_line, test, message):
    assert message in error_line(lambda: Softmax(ROWS, LABELS, test=test, **OPTIONS))


@pytest.mark.parametrize("test", [True, TEST_ROWS, [TEST_ROWS, TEST_LABELS], {"rows": 3}])
def test_test_set_of_wrong_type_is_rejected(error_line, test):
    text = error_line(lambda: Softmax(ROWS, LABELS, test=test, **OPTIONS), ArgumentTypeError)
    assert text.startswith("Softmax: test must be a fraction such as 0.2, a name, a path or")


def test_holdout_leaving_one_class_is_rejected(error_line):
    labels = np.array([1.0] + [-1.0] * 9)
    seeds = range(20)

    def outcome(seed):
        try:
            return Logistic(ROWS[:10], labels, test=0.5, n_workers=2, seed=seed).targets.max()
        except ag.AsgradError as error:
            return str(error)

    actual = {outcome(seed) for seed in seeds}
    assert actual == {
        1.0,
        "Logistic: only one class remains after holding out the test set. Use a smaller test "
        "fraction or another seed.",
    }


@pytest.mark.parametrize("names", [[0, 1, 2], ["a", 1, (2, 3)]])
def test_column_order_is_checked_for_any_names(names, error_line):
    pd = pytest.importorskip("pandas")
    rows, signs = pd.DataFrame(np.eye(3), columns=names), np.array([1, -1, 1])

    def made(test):
        return ag.problems.Logistic(rows, signs, n_workers=1, test=(test, signs))

    assert "in the same order" in error_line(lambda: made(rows.iloc[:, ::-1]))
    made(pd.DataFrame(np.eye(3)))
