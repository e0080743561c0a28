"""The notes on repeated test rows, on the scale of features, and on the loss of guessing."""

import warnings

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.standard_suite.definition import LATEST, NETWORKS, SMALL, Definition
from asgrad.problems._data_caveats import describe_guessing
from asgrad.problems.datasets.download import FASHION_MNIST_FOLDER

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(200, 12)).round(1), RNG.integers(2, size=200)
FRAME = pd.DataFrame(X).add_prefix("x").assign(y=Y)


def build(data, **options):
    """Return the problem and its warnings on duplicates."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        problem = ag.problems.Softmax(data, n_workers=2, **options)
    return problem, [str(each.message) for each in caught if "duplicates" in str(each.message)]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (FRAME[:150], {"label": "y", "test": FRAME[100:]}),
        ((X[:150], Y[:150]), {"test": (X[100:], Y[100:])}),
    ],
)
def test_overlapping_test_set(data, options):
    _, [text] = build(data, **options)
    assert "50% of the test rows" in text


def test_copies_of_rows_that_could_rarely_coincide():
    few = FRAME[["x0", "x1", "x2", "x3"]].mul(4).round().assign(y=Y)
    words = sparse.random(1000, 2000, density=0.003, random_state=0) > 0
    assert "100% of the test rows" in build(few, label="y", test=few[:50])[1][0]
    assert build((sparse.vstack([words] * 3), np.tile(Y, 15)), test=0.2)[1]


@pytest.mark.usefixtures("no_figures")
def test_repeated_rows_warn_once_and_the_comparison_stores_it(tmp_path):
    problem, [text] = build(pd.concat([FRAME] * 3, ignore_index=True), label="y", test=0.2)
    assert (problem.targets.size, problem.test_targets.size) == (480, 120)
    with warnings.catch_warnings(record=True, action="always") as caught:
        ag.compare(problem, "fixed", "sync", stepsizes=[0.1], seeds=2, steps=4, out=tmp_path / "r")
    assert not any("duplicates" in str(each.message) for each in caught)
    assert text.removeprefix("test: ") in ag.Comparison.load(tmp_path / "r").scenarios[0].warnings


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (FRAME, {"label": "y"}),
        (FRAME[["x0", "x1", "y"]].round(), {"label": "y"}),  # few values coincide by chance
        ((X[:, :4] > 0, Y), {}),
        ((sparse.csr_matrix(X * (np.arange(200) % 3 > 0)[:, None]), Y), {}),  # empty rows
        ("digits", {}),
        ("breast-cancer", {}),
    ],
)
def test_ordinary_data_is_silent(data, options):
    assert not build(data, test=0.2, **options)[1]


DIGITS = ag.problems.load("digits")
PIXELS, CLASSES = DIGITS.features.toarray(), DIGITS.targets
STANDARDIZED = (PIXELS - PIXELS.mean(axis=0)) / (PIXELS.std(axis=0) + 1e-9)


def build_network(training, test, *, is_tested=slice(1500, None)):
    test = test[is_tested], CLASSES[is_tested]
    return ag.problems.Perceptron(training[:1500], CLASSES[:1500], test=test, n_workers=2)


def test_bytes_warn_only_for_a_network():
    size = np.median(np.sqrt(np.mean((255 * PIXELS[:1500]) ** 2, axis=1)))
    with pytest.warns(AsgradWarning, match=f"typical scale of {size:.3g},") as caught:
        problem = build_network(255 * PIXELS, 255 * PIXELS)
    assert [f"data: {text}" for text in problem._caveats] == [str(w.message) for w in caught]
    assert not ag.problems.Softmax(255 * PIXELS, CLASSES)._caveats


@pytest.mark.parametrize(
    ("training", "test", "limits"),
    [
        (PIXELS, 255 * PIXELS, "0 to 255"),
        (PIXELS, PIXELS / 255, "0 to 0.00392"),
        (2 * PIXELS - 1, PIXELS, "0 to 1"),
        (PIXELS, 1 - PIXELS, "0 to 1"),
        (STANDARDIZED, PIXELS, "0 to 1"),
    ],
)
def test_another_scale_of_the_test_set_warns(training, test, limits):
    with pytest.warns(
        AsgradWarning, match=rf"test features \({limits}\) seem to have another scale"
    ):
        build_network(training, test)


@pytest.mark.parametrize(
    "features",
    [PIXELS, STANDARDIZED, 2 * PIXELS - 1, sparse.random(1797, 500, 0.01, "csr", random_state=0)],
    ids=["0 to 1", "standardized", "-1 to 1", "sparse"],
)
def test_equal_scales_are_silent_even_for_one_class(features):
    for is_tested in (
        slice(1500, None),
        *(1500 + np.flatnonzero(CLASSES[1500:] == k) for k in range(10)),
    ):
        assert not build_network(features, features, is_tested=is_tested)._caveats


@pytest.mark.parametrize("name", ["digits", "breast-cancer"])
def test_bundled_data_is_silent(name):
    assert not ag.problems.Perceptron(name, test=0.2)._caveats


@pytest.mark.parametrize("problems", [SMALL, NETWORKS])
def test_suites_are_silent(problems, no_warnings):
    if problems == NETWORKS and not FASHION_MNIST_FOLDER.is_dir():
        pytest.skip("needs Fashion-MNIST")
    suite = Definition.load(LATEST, problems)
    for name, entry in suite.scenarios.items():
        problem = suite.make_arguments(name, False)["problem"]
        assert not problem._caveats
        assert not describe_guessing(problem, "loss", entry["target"])


def test_guessing_weights_the_classes_as_the_loss_does():
    # One worker has only class 0, and the other has half of its few samples in each class.
    labels, owners = np.repeat([0, 0, 1], [180, 10, 10]), np.repeat([0, 1], [180, 20])
    test = X[:40] + 0.01, np.arange(40) % 2
    problem = ag.problems.Perceptron(X, labels, split=owners, test=test, batch=4)
    for metric, loss in (("loss", np.log(4) - 0.75 * np.log(3)), ("test_loss", np.log(2))):
        assert f"a loss of {loss:.4g}," in describe_guessing(problem, metric, 0.96 * loss)
        assert not describe_guessing(problem, metric, 0.94 * loss)
    assert not describe_guessing(problem, "accuracy", 0.9)
    assert not describe_guessing(ag.problems.Softmax(X, Y), "loss", 0.7)


@pytest.mark.parametrize(("target", "is_noted"), [(2.25, True), (2.0, False)])
def test_comparisons_and_sweeps_note_a_target_that_guessing_reaches(tmp_path, target, is_noted):
    problem = ag.problems.Perceptron("digits", hidden=(8,), n_workers=2, gradient_norm=False)
    options = {"until_time": 60, "seeds": 2, "stepsizes": [0.3], "target": target, "threads": 1}
    compared = ag.compare(problem, "linear", ["pure"], **options)
    compared.save(tmp_path / "run")
    swept = ag.sweep(problem, "linear", ["pure"], vary={"times": ["fixed", "linear"]}, **options)
    for result in (compared, ag.Comparison.load(tmp_path / "run"), swept):
        assert " ".join(str(result).split()).count("Guessing from the class") == is_noted


@pytest.mark.parametrize("top", [1, 16])
def test_bytes_with_a_small_range_warn(tmp_path, top):
    pixels = np.uint8((top * PIXELS).round())
    np.savez(path := tmp_path / "small.npz", x_train=pixels, y_train=CLASSES)
    with pytest.warns(AsgradWarning, match=f"scale of at most {top / 255:.3g},"):
        ag.problems.Perceptron(path)


def test_no_easier_target_is_suggested_near_guessing(tmp_path):
    faint = 1 - PIXELS / 4
    problem = ag.problems.Perceptron(faint, CLASSES, hidden=(8,), n_workers=2, gradient_norm=False)
    options = {"until_time": 10, "seeds": 6, "stepsizes": [0.1], "threads": 1}
    compared = ag.compare(problem, "linear", ["pure"], **options)
    compared.save(tmp_path / "run")
    swept = ag.sweep(problem, "linear", ["pure"], vary={"times": ["fixed"]}, target=2.2, **options)
    for result in (compared, ag.Comparison.load(tmp_path / "run"), swept):
        assert "Guessing" in str(result)
        assert "easier" not in str(result)
