"""Advice in notes and warnings has its promised effect when it is followed literally."""

import re

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.usefixtures("no_figures")
QUICK = {"metric": "loss", "stepsizes": [0.1], "seeds": 1, "evaluations": 4, "threads": 1}
LINE = ag.Problem(gradient=lambda x: np.ones(1), loss=sum, dim=1, n_workers=3)
"""With f(x) = x, a step lowers the loss by its learning rate."""


def make_problem(kind="LeastSquares", **options):
    features = np.random.default_rng(0).normal(size=(60, 3))
    labels = features.sum(axis=1)
    labels = labels if kind == "LeastSquares" else labels > 0
    return getattr(ag.problems, kind)(features, labels, n_workers=3, batch=2, **options)


@pytest.mark.parametrize(
    "limit",
    [{"until_time": 60}, {"steps": 20}, {"jobs": 60}, {"steps": 20, "until_time": 900}],
    ids=str,
)
def test_advised_decay_ends_with_the_run(limit):
    result = ag.compare(make_problem(), "linear", "sync", average=True, **QUICK, **limit)
    part = re.search(r"\+linear-decay\S*", str(result))[0].replace("STEPS", "20")
    trace = ag.simulate(f"sync{part}", "linear", n_workers=3, **limit)
    rates = -np.diff(ag.replay(trace, LINE, 1.0, evaluations=20).loss[:, 0])
    assert rates == pytest.approx(np.linspace(1, 0, 20), abs=0.051)


def test_train_that_meets_its_target_says_nothing_of_the_length(no_warnings):
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.0)
    run = ag.train(
        problem, "sync+cosine", 0.5, workers=ag.Virtual("fixed"), steps=10_000, target=0.1
    )
    assert run.status == "target"


@pytest.mark.slow
@pytest.mark.parametrize("tunes_momentum", [False, True])
def test_tuned_federated_recipe_repeats_the_reported_run(tunes_momentum):
    problem, clients = make_problem(), "concurrency=2,steps=3,stepsize=0.0125"
    options = QUICK | {"clients": clients, "tune_momentum": tunes_momentum, "until_time": 40}
    result = ag.compare(problem, "exponential", "fedasync", **options)
    (tuned,), (reported,) = result.tuning.settings, result.results.values()
    workers = ag.Virtual("exponential")
    run = ag.train(problem, tuned.recipe, 0.1, workers=workers, clients=clients, until_time=40)
    assert problem.loss(run.model) == pytest.approx(reported.loss[-1, 0])
    if tunes_momentum:
        assert len(tuned.recipe) > 80
        assert f"{tuned.recipe}." in ag.report.table_text(result, verbose=True).split()


@pytest.mark.parametrize(
    ("kind", "test", "advice"),
    [
        ("Logistic", 0.2, ", or use the metric accuracy or test_loss."),
        ("Logistic", None, ", or use the metric accuracy."),
        ("LeastSquares", 0.2, ", or use the metric test_loss."),
        ("LeastSquares", None, ", or give the problem a test set, and use the metric test_loss."),
    ],
)
def test_advice_on_validation_names_only_metrics_that_exist(kind, test, advice, error_line):
    problem = make_problem(kind, test=test)
    text = error_line(lambda: ag.compare(problem, "linear", "sync", validation=0.2, steps=4))
    assert text.endswith(advice)
