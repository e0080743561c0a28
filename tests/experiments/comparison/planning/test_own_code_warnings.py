"""Warnings of metrics, server rules and wrapped problems that may give a wrong table."""

from __future__ import annotations

import re
import warnings
from functools import partial

import numpy as np
import pandas as pd
import pytest
from sklearn import metrics

import asgrad as ag
from asgrad.experiments.comparison.planning.initial_grid import find_grid_smoothness
from asgrad.problems.score_inputs import describe_misreading

pytestmark = pytest.mark.slow
SMALL = {"until_time": 20, "stepsizes": [0.1], "seeds": 1, "evaluations": 2, "force": True}
SMALL["tune_momentum"] = False
A = np.random.default_rng(0).normal(size=(300, 3))
SIGNAL = A[:, 0] + np.random.default_rng(1).normal(size=300)


def make_data(labels):
    y = np.array(labels)[np.digitize(SIGNAL, [0.5, 1.5][: len(labels) - 1])]
    kind = ag.problems.Logistic if len(labels) == 2 else ag.problems.Softmax
    return kind(A, y, n_workers=2, batch=8), y


def compare(problem, n_warnings, method="pure", **options):
    """Return a comparison that issues, stores and prints `n_warnings`, and their text."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        comparison = ag.compare(problem, "linear", [method], **SMALL | options)
        table = "".join(str(comparison).split())
    texts = [str(each.message).removeprefix("compare: ") for each in caught]
    assert len(texts) == n_warnings, texts
    assert comparison.scenarios[0].warnings == texts
    assert all("".join(text.split()) in table for text in texts)
    return comparison, "".join(texts)


def check_advice(problem, f, reference, **options):
    """Run both lines of the warning on `f`. `reference` gives the right value of a model."""
    doubted, text = compare(problem, 1, metric=ag.Score(f, "m", **options))
    line, keep = re.search(r"metric=(.*), where f.*\.\.\., (.*)\)", text).groups()
    fixed, _ = compare(problem, 0, metric=eval(line, {"ag": ag, "np": np, "f": f}))
    kept, _ = compare(problem, 0, metric=ag.Score(f, "m", **options, **eval(f"dict({keep})")))
    expected = pytest.approx(reference(fixed.runs("", "pure")[0].models[:, 0]), rel=1e-5)
    assert fixed.to_frame().m.iloc[-1] == expected
    assert kept.to_frame().m.iloc[-1] == doubted.to_frame().m.iloc[-1] != expected


@pytest.mark.parametrize(
    ("labels", "f", "predict"),
    [
        ([1, 2], metrics.f1_score, lambda x: np.where(A @ x > 0, 2, 1)),
        ([1, 2], metrics.average_precision_score, lambda x: -A @ x),
        ([1, 2], lambda y, p: metrics.f1_score(y, p), lambda x: np.where(A @ x > 0, 2, 1)),
        ([0, 1], lambda y, p: metrics.roc_auc_score(y, p), lambda x: A @ x),
        (
            [2, 3, 7],
            partial(metrics.f1_score, labels=[2], average="macro"),
            lambda x: np.array([2, 3, 7])[(A @ x.reshape(3, 3)).argmax(1)],
        ),
    ],
)
def test_advice_on_classes(labels, f, predict):
    problem, y = make_data(labels)
    check_advice(problem, f, lambda x: f(y, predict(x)))


def test_advice_on_shapes():
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    def rmse(y, p):
        return np.sqrt(np.mean((y - p) ** 2))

    torch.manual_seed(0)
    data = torch.tensor(A).float(), torch.tensor(SIGNAL).float()
    module = torch.nn.Linear(3, 1, bias=False)
    problem = TorchProblem(
        module, lambda p, y: (p[:, 0] - y).square().mean(), data, n_workers=2, batch=8
    )
    check_advice(problem, rmse, lambda x: rmse(SIGNAL, A @ x), greater_is_better=False)
    for f in (lambda y, p: rmse(y, p[:, 0]), lambda y, p: rmse(y[:, None], p), metrics.r2_score):
        assert not describe_misreading("compare", problem, ag.Score(f))


@pytest.mark.parametrize("labels", [[0, 1], [1, 2], [-1, 1]])
def test_correct_metrics_get_no_warning(labels):
    problem, _ = make_data(labels)
    for f in (
        metrics.accuracy_score,
        metrics.matthews_corrcoef,
        metrics.roc_auc_score,
        partial(metrics.f1_score, average="macro"),
        lambda y, p: np.mean(y == p),
        lambda y, p: -np.mean(abs(y - p)),
        lambda y, y_prob: -np.mean((y - y_prob) ** 2),
    ):
        assert not describe_misreading("compare", problem, ag.Score(f))


def test_stated_inputs_are_not_probed():
    for labels, stated in (([0, 1], {"response": "classes"}), ([1, 2], {"check_inputs": False})):
        score = ag.Score(lambda y, p: pytest.fail("it was called"), **stated)
        describe_misreading("compare", make_data(labels)[0], score)


@pytest.mark.parametrize(
    ("labels", "text"),
    [(["ill", "healthy"], "0 is 'healthy' and 1 is 'ill'"), ([-1, 1], "0 is -1 and 1 is 1")],
)
def test_setup_names_the_inputs(labels, text):
    table = pd.DataFrame({"a": A[:, 0], "y": np.where(SIGNAL > 0, *labels)})
    comparison, _ = compare(ag.problems.Logistic(table, label="y"), 0, metric=metrics.f1_score)
    assert f"classes; {text}" in str(comparison.setup())


@pytest.mark.parametrize(
    ("call", "n_warnings", "n_distinct"),
    [
        ("gradient(x, worker, draw, rng)", 1, 1),
        ("gradient(x, worker, draw)", 1, 1),
        ("gradient(x, worker, draw, rng, key=0)", 0, 1),
        ("gradient(x, worker, int(rng.integers(10**6)))", 0, 3),
        ("with_less_noise(100).gradient(x, worker, draw, rng)", 0, 1),
    ],
)
@pytest.mark.parametrize("is_linear", [True, False])
def test_wrapped_problem(is_linear, call, n_warnings, n_distinct):
    base = make_data([0, 1])[0] if is_linear else ag.problems.Quadratic([1.0], n_workers=2, noise=1)

    def run(call, n_warnings):
        gradient = eval(f"lambda x, worker, draw, rng: base.{call}", {"base": base})
        problem = ag.Problem(gradient=gradient, loss=base.loss, x0=base.x0, n_workers=2)
        comparison, text = compare(problem, n_warnings, metric="loss", seeds=3)
        return len({run.loss[-1, 0] for run in comparison.runs("", "pure")}), text

    count, text = run(call, n_warnings)
    assert count == n_distinct
    if text:
        assert run(re.search("Call (.*), or", text)[1], 0)[0] == 3


def test_own_calls_of_asgrad_get_no_warning(recwarn):
    class Unknown(ag.problems.Logistic):
        smoothness = np.nan

    find_grid_smoothness(Unknown(A, SIGNAL > 0, n_workers=2, batch=8))
    assert not recwarn


class ServerAdam(ag.Aggregator):
    server_state = ("m", "v")
    scale = 1.0

    def direction(self, server, total):
        server.m = 0.9 * server.m + 0.1 * total
        server.v = 0.99 * server.v + 0.01 * total**2
        return self.scale * server.m / (np.sqrt(server.v) + 1e-8)


@pytest.mark.long
def test_advice_on_a_normalized_rule(monkeypatch, recwarn):
    problem = ag.problems.Softmax(
        "digits", n_workers=20, split="dirichlet", alpha=0.5, batch=32, test=0.2
    )

    def run(rate=None, **options):
        options |= {"metric": "accuracy", "jobs": 160, "seeds": 6, "evaluations": 10}
        options["seed"] = 1  # with some seeds, the search finds a good rate without the advice
        clients = ag.Clients(concurrency=8, epochs=1, stepsize=rate)
        found = ag.compare(
            problem, "sqrt", [("buffered:4", ServerAdam())], clients=clients, **options
        )
        return found.lines[0].accuracy, re.findall(r"typical_stepsize\s+=\s+(\S+)", str(found))

    by_hand, _ = run(0.1, stepsizes=[0.004])
    by_default, advice = run()
    assert by_hand - 0.05 < by_default
    assert not advice
    monkeypatch.setattr(ServerAdam, "scale", 100.0)  # its best rate is far below the initial ones
    mistuned, (advised,) = run()
    monkeypatch.setattr(ServerAdam, "typical_stepsize", float(advised))
    tuned, advice = run()
    assert mistuned < by_hand - 0.05 < tuned
    assert not advice
    assert sum("mistuned" in str(each.message) for each in recwarn) == 1


class Halved(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x))

    def direction(self, server, total):
        return total / 2


def test_typical_stepsize_of_an_estimator(monkeypatch, error_line):
    run = partial(
        compare, make_data([0, 1])[0], method=("pure", Halved()), metric="accuracy", stepsizes=None
    )
    assert 4.0**-15 not in {trial.stepsize for trial in run(0)[0].tuning.trials}
    monkeypatch.setattr(Halved, "typical_stepsize", "small")
    assert "Halved: typical_stepsize must be a number" in error_line(lambda: run(0))
    monkeypatch.setattr(Halved, "typical_stepsize", 4.0**-15)
    assert 4.0**-15 in {trial.stepsize for trial in run(0)[0].tuning.trials}


@pytest.mark.long
def test_resuming_names_a_new_typical_stepsize(monkeypatch, tmp_path):
    options = {"metric": "loss", "stepsizes": None, "out": tmp_path / "run", "resume": "auto"}
    run = partial(compare, make_data([0, 1])[0], method=("pure", Halved()), **options)
    run(0)
    monkeypatch.setattr(Halved, "typical_stepsize", 0.5)
    assert "tuned again" in run(1)[1]
    run(0)
