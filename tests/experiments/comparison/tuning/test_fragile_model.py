"""Tuning for a score if all of Adam's first rates destroy the model, as in fine-tuning."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

import asgrad as ag
from asgrad.experiments.comparison.tuning.halving import MethodSearch

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]
FIRST_RATE = 2.0**-12  # the smallest one of Adam's initial grid
OPTIONS = {"jobs": 48, "seeds": 1, "evaluations": 4, "threads": 1, "force": True}


class Amplified(torch.nn.Linear):
    """A layer that a step changes 1,000 times as much as an ordinary one."""

    def reset_parameters(self):
        super().reset_parameters()
        for parameter in self.parameters():
            parameter.data /= 1000

    def forward(self, x):
        return 1000 * super().forward(x)


@pytest.fixture(scope="module")
def problem():
    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    x, y = load_digits(n_class=4, return_X_y=True)
    data = torch.tensor(x[:160] / 16).float(), torch.tensor(y[:160])
    module = torch.nn.Sequential(Amplified(64, 16), torch.nn.Tanh(), Amplified(16, 4))
    return TorchProblem(
        module, torch.nn.CrossEntropyLoss(), data, n_workers=8, batch=8, split="shared"
    )


def error_rate(labels, predictions):
    return np.mean(labels != predictions)


@pytest.mark.parametrize(
    ("method", "goal"),
    [
        ("pure+adam", {"metric": "accuracy"}),
        pytest.param("pure+adam", {"metric": "accuracy", "target": 0.8}, marks=pytest.mark.long),
        ("pure+adam", {"metric": ag.Score(error_rate, greater_is_better=False)}),
        pytest.param(
            "fadas:size=4",
            {"metric": "accuracy", "clients": "concurrency=4,steps=2"},
            marks=pytest.mark.long,
        ),
    ],
    ids=["accuracy", "target", "score", "federated"],
)
def test_search_reaches_the_rates_at_which_the_model_learns(problem, method, goal):
    comparison = ag.compare(problem, "fixed", [method], **OPTIONS, **goal)
    (result,) = comparison.results.values()
    assert comparison.tuning.settings[0].stepsize <= FIRST_RATE / 4
    assert result.loss[-1, 0] < 1  # guessing one of the four classes gives 1.39


def test_ordinary_model_gets_no_further_runs(monkeypatch):
    problem = ag.problems.Softmax("digits", n_workers=4, split="iid", batch=8)

    def list_trials():
        comparison = ag.compare(problem, "fixed", ["pure+adam"], metric="accuracy", **OPTIONS)
        return repr(comparison.tuning.trials)

    watched = list_trials()
    monkeypatch.setattr(MethodSearch, "_may_all_overshoot", lambda *_: False)
    assert watched == list_trials()
