"""Comparisons on wide data, and "lazy-l2" in the tools that build on replays."""

import warnings
from dataclasses import dataclass, replace
from unittest.mock import Mock

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.advice.candidates import list_unsupported
from asgrad.experiments.comparison import comparison
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.experiments.comparison.running import cost
from asgrad.experiments.sweeps.config import SweepConfig
from cli.helpers import SMALL, asgrad, get_error
from support.user_classes import OwnMethod
from support.wide_data import make_wide

pytestmark = pytest.mark.slow
LAZY = {"regularizer": "lazy-l2", "regularization": 0.1}
SHORT = {"until_time": 20, "seeds": 1, "stepsizes": [0.1], "evaluations": 2, "metric": "loss"}


@pytest.mark.parametrize("method", ["ace", "pure+adam", "fedavg", "local-sgd", "rounds", "d-psgd"])
def test_unsupported_methods_fail_before_any_work(method, error_line, monkeypatch, tmp_path):
    monkeypatch.delattr(comparison, "check_cost")
    arguments = make_wide(**LAZY), "linear", ["sync", method]
    text = error_line(lambda: ag.compare(*arguments, **SHORT, out=tmp_path / "run"))
    assert f"does not support {method}" in text
    assert "regularizer='l2'" in text
    assert not list(tmp_path.iterdir())


def test_momentum_cannot_be_tuned(error_line):
    problem, expected = make_wide(**LAZY), "does not support tune_momentum; use regularizer='l2'"
    assert expected in error_line(lambda: ag.advise("linear", problem, tune_momentum=True))
    assert expected in error_line(
        lambda: ag.compare(problem, "linear", "sync", **SHORT, tune_momentum=True)
    )


def test_cache_separates_the_two_regularizers(tmp_path):
    def get_loss(regularizer, **options):
        problem = make_wide(n_columns=20, regularizer=regularizer, regularization=0.1)
        (run,) = ag.compare(problem, "linear", "pure", **SHORT, **options).results.values()
        return run.loss[-1, 0]

    stale = get_loss("l2", cache=tmp_path)
    assert get_loss("lazy-l2", cache=tmp_path) == get_loss("lazy-l2") != stale


def test_header_names_the_algorithm():
    result = ag.compare(make_wide(**LAZY), "linear", ["sync", OwnMethod(2)], **SHORT)
    assert "lazy-L2 regularization 0.1 (the L2 term is never stale)" in " ".join(
        str(result).split()
    )


@pytest.mark.parametrize(
    ("vary", "phrase"),
    [
        ({"regularizer": ["l2", "lazy-l2"]}, "lazy-L2 regularization at some points ("),
        ({"regularization": [0.1, 0.2]}, "lazy-L2 regularization ("),
        ({"batch": [1, 2]}, "lazy-L2 regularization 0.1 ("),
        ({"regularizer": ["l2", "nonconvex"]}, ""),
    ],
)
def test_header_of_a_sweep_names_the_algorithm_once(vary, phrase):
    def make_problem(regularizer="lazy-l2", regularization=0.1, batch=1):
        return make_wide(
            n_columns=20, regularizer=regularizer, regularization=regularization, batch=batch
        )

    text = " ".join(str(ag.sweep(make_problem, "linear", "pure", **SHORT, vary=vary)).split())
    assert phrase in text
    assert text.count("never stale") == bool(phrase)


@pytest.mark.parametrize(("methods", "count"), [(["sync", "pure", "ace"], 1), (["ace"], 0)])
@pytest.mark.parametrize("vary", [{}, {"vary": {"seed": [0, 1]}}])
def test_dense_steps_are_named_once(methods, count, vary):
    problem = make_wide(n_columns=10_000, regularization=0.1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        (ag.sweep if vary else ag.compare)(problem, "linear", methods, **SHORT, **vary)
    texts = [str(item.message) for item in caught if "lazy-l2" in str(item.message)]
    assert [text.endswith("'lazy-l2' does not support ace.") for text in texts] == [True] * count


class Started(Exception):
    pass


def list_first_warnings(call):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with pytest.raises(Started):
            call()
    return [str(item.message) for item in caught]


@dataclass
class OwnMomentum(OwnMethod):
    """Takes sparse steps, and gets no tuned momentum because of its parameter's name."""

    momentum: float = 0.5


@pytest.mark.parametrize(
    ("options", "methods", "ending"),
    [
        ({}, ["pure", "ace"], "omit tune_momentum (--tune-momentum)."),
        (
            {"regularization": 0.1, "batch": 64},
            ["pure", "ace"],
            "batch. 'lazy-l2' does not support ace.",
        ),
        ({"regularization": 0.1}, ["pure"], "(--regularizer lazy-l2)."),
        ({}, ["ace"], ""),
        ({}, ["ace", OwnMomentum()], ""),
        ({"n_columns": 4096}, ["pure"], ""),
        ({"regularizer": "nonconvex", "regularization": 0.1}, ["pure"], ""),
    ],
)
def test_dense_momentum_is_named_at_the_start(options, methods, ending, monkeypatch):
    monkeypatch.setattr(comparison, "check_cost", Mock(side_effect=Started))
    problem = make_wide(**{"n_columns": 10_000} | options)
    texts = list_first_warnings(
        lambda: ag.compare(problem, "linear", methods, **SHORT, tune_momentum=True)
    )
    assert [text.endswith(ending) for text in texts] == [True] * bool(ending)


@pytest.mark.parametrize("tunes", [True, False])
def test_advice_names_dense_momentum(tunes, monkeypatch):
    monkeypatch.setattr("asgrad.experiments.advice.request.Tuner", Mock(side_effect=Started))
    problem = make_wide(n_columns=10_000, split="shared")
    texts = list_first_warnings(lambda: ag.advise("linear", problem, tune_momentum=tunes))
    assert ["momentum makes the steps dense" in text for text in texts] == [True] * tunes


@pytest.mark.parametrize("n_columns", [20, 10_000])
@pytest.mark.parametrize("tunes", [True, False])
def test_a_minute_is_announced_only_with_dense_momentum(n_columns, tunes, monkeypatch):
    def check_cost(*arguments):
        cost.check_cost(*arguments)
        raise Started

    monkeypatch.setattr(comparison, "check_cost", check_cost)
    monkeypatch.setattr(cost, "estimate_cost", lambda *_: cost.ComparisonCost(1, 1, 60, 1))
    problem = make_wide(n_columns=n_columns)
    texts = list_first_warnings(
        lambda: ag.compare(problem, "linear", "pure", **SHORT, tune_momentum=tunes)
    )
    assert ("60 seconds" in "".join(texts)) == (tunes and n_columns > 20)


def test_default_methods_are_the_supported_ones():
    usual = CompareConfig.read(None, {"regularizer": "lazy-l2", "strength": 0}).methods
    unsupported = list_unsupported(make_wide(**LAZY), usual)
    with pytest.warns(AsgradWarning, match="ace, ca2fl and rounds are left out"):
        single = CompareConfig.read(None, {"regularizer": "lazy-l2"})
    with pytest.warns(AsgradWarning, match="ace, ca2fl and rounds are left out"):
        swept = SweepConfig.read(None, {}, {"regularizer": ["l2", "lazy-l2"]})
    assert single.methods == swept.fixed["methods"] == [m for m in usual if m not in unsupported]


def test_no_bound_holds(error_line):
    problem = make_wide(n_columns=20, split="shared", **LAZY)
    trace = ag.simulate("pure", "linear", n_workers=3, steps=20)
    constants = ag.theory.estimate_constants(problem)
    assert not ag.theory.trace_bound(trace, constants, 1e-3).holds
    assert ag.theory.trace_bound(trace, replace(constants, unmet=()), 1e-3).holds
    assert "'l2'" in error_line(lambda: ag.theory.certify(trace, problem, 0.1))
    assert "'l2'" in error_line(lambda: ag.theory.consistency(trace, problem, 0.1))
    assert not ag.theory.diagnose(trace, problem, 0.1).untested


@pytest.mark.long
def test_advice_leaves_unsupported_methods_out(error_line):
    problem = make_wide(n_columns=20, batch=None, split="shared", **LAZY)
    advice = ag.advise("linear", problem, metric="gradient_norm", stepsizes=[0.5])
    assert "need regularizer='l2': ringleader, ace, malenia." in advice.assumptions[0]
    assert "'l2'" in error_line(lambda: ag.advise("linear", problem, graph="ring"))


@pytest.mark.long
def test_command_line_saves_and_resumes(tmp_path):
    run = tmp_path / "run"
    options = ["--regularizer", "lazy-l2", "--split", "iid", "--methods", "sync", *SMALL]
    assert asgrad("compare", *options, "--out", run).returncode == 0
    assert "--regularizer l2" in get_error("compare", "--resume", run, "--methods", "ace")
    resumed = asgrad("compare", "--resume", run, "--methods", "pure")
    assert "never stale" in " ".join(resumed.stdout.split())
    assert "--regularizer l2" in get_error("certify", run)


def test_each_method_is_estimated_with_its_own_steps(monkeypatch):
    estimates = []
    monkeypatch.setattr(
        cost, "_time_step", lambda _, __, is_sparse, *___, evaluates: 1e3 * (not is_sparse)
    )
    monkeypatch.setattr(cost.ComparisonCost, "check", lambda self, *_: estimates.append(self))
    for methods in ("pure", "pure+heavy-ball", ["pure", "pure+heavy-ball"]):
        ag.compare(make_wide(n_workers=40), "linear", methods, **SHORT, threads=1)
    sparse, dense, both = estimates
    assert sparse.seconds < 0.01 * dense.seconds
    assert both.seconds == pytest.approx(dense.seconds, rel=0.01)
    assert dense.n_bytes - sparse.n_bytes == pytest.approx((40 + 1) * 4096 * 8)  # and the momentum


@pytest.mark.parametrize(("is_sparse", "seconds"), [(True, 2e-5), (False, 5e-3)])
def test_allocation_is_not_charged_to_gradients(is_sparse, seconds, monkeypatch):
    spent = []

    def replay(trace, *_, prepared, **__):
        spent.append(0.04 + trace.n_steps * (5e-3 if prepared._is_dense else 2e-5))

    monkeypatch.setattr(cost, "replay", replay)
    monkeypatch.setattr(cost, "thread_clock", lambda: sum(spent))
    measured = cost._time_step(make_wide(), np.ones(1), is_sparse, evaluates=False)
    assert measured == pytest.approx(seconds, rel=0.1)
