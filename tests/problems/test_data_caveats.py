"""The notes on the loss of guessing."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.standard_suite.definition import LATEST, NETWORKS, SMALL, Definition
from asgrad.problems.datasets.caveats import describe_guessing
from asgrad.problems.datasets.download import FASHION_MNIST_FOLDER
from asgrad.problems.datasets.preparation import get_preparation

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(200, 12)).round(1), RNG.integers(2, size=200)
DIGITS = ag.problems.load("digits")
PIXELS, CLASSES = DIGITS.features.toarray(), DIGITS.targets


@pytest.mark.parametrize("name", ["digits", "breast-cancer"])
def test_bundled_data_is_silent(name):
    problem = ag.problems.Perceptron(name, test=0.2)
    assert not (problem._caveats)
    assert not (problem._preparation)


@pytest.mark.parametrize("problems", [SMALL, NETWORKS])
def test_suites_are_silent(problems, no_warnings):
    if problems == NETWORKS and not FASHION_MNIST_FOLDER.is_dir():
        pytest.skip("needs Fashion-MNIST")
    suite = Definition.load(LATEST, problems)
    for name, entry in suite.scenarios.items():
        problem = suite.make_arguments(name, False)["problem"]
        assert not problem._caveats
        assert not get_preparation(problem)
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
