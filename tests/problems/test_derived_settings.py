"""L, the feature scaling and the initial model in the record of a comparison."""

from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems import Logistic, Perceptron, Softmax
from asgrad.problems.derived_settings import read_features, read_initial_model


def describe(problem, **options):
    result = ag.compare(problem, "fixed", ["sync"], steps=3, seeds=1, metric="loss", **options)
    return " ".join(str(result.setup()).split())


def test_scaling_is_that_of_the_data_used():
    digits = ag.problems.load("digits")
    rescaled = replace(digits, features=-16 * digits.features)
    assert read_features(Softmax(digits))[0].name == "values in [0, 1]"
    assert read_features(Softmax(rescaled))[0].name == "values in [-16, 0]"
    assert "standardized" in read_features(Logistic("breast-cancer", test=0.3, equal=True))[0].name
    centered = Logistic([[-2.0], [2.0]], [0, 1], n_workers=1)
    assert read_features(centered)[0].name == "values in [-2, 2]"
    assert read_features(ag.problems.Tridiagonal(4)) == []


@pytest.mark.parametrize(
    ("kind", "x0", "words"),
    [
        (Logistic, None, "zeros"),
        (Logistic, "ones", "all entries 1"),
        (Logistic, np.arange(30), "the given x0"),
        (Perceptron, "normal", "standard normal"),
        (Perceptron, None, "uniform in"),
    ],
)
def test_initial_model(kind, x0, words):
    assert read_initial_model(kind("breast-cancer", x0=x0)).name.startswith(words)


@pytest.mark.slow
def test_setup_has_table_options_only_for_a_table(tmp_path):
    """For the logistic loss, L = mean(a²)/4."""
    text = describe(Logistic([[1.0], [3.0]], [0, 1], n_workers=1), stepsizes=[0.1])
    assert "L=1.25 features: values in [1, 3] initial model: zeros" in text
    assert "decimal" not in text
    assert "header" not in text
    path = tmp_path / "table.csv"
    path.write_text("a,y\n0.5,0\n2.5,1\n1.5,1\n3.5,0\n")
    text = describe(Logistic(path, label="y", n_workers=1), stepsizes=[0.1])
    assert "decimal, header" in text
    assert "standardized on the training rows" in text


@pytest.mark.slow
def test_setup_of_a_module():
    """The loss (w·a)² with ‖a‖² = 8 has the curvature 16."""
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    data = torch.tensor([[2.0, -2.0]] * 4), torch.zeros(4, 1)
    module = torch.nn.Linear(2, 1, bias=False)
    module.weight.data = torch.tensor([[3.0, 4.0]])
    problem = TorchProblem(module, torch.nn.MSELoss(), data, n_workers=1, batch=2)
    text = describe(problem, protocol="grid")
    assert "L=16.0 features: values in [-2, 2]" in text
    assert "initial model: the module's parameters; norm=5.0" in text
    assert "smoothness: not known features" in describe(problem, stepsizes=[0.01])
