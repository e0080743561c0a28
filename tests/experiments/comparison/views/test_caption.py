"""Tests that a caption states what decides the numbers of its table."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems.description import describe_with_split
from support.fake_results import comparison, line

QUICK = {"stepsizes": [0.1], "seeds": 1, "steps": 2}


@pytest.mark.parametrize(
    ("times", "words"),
    [
        ("fixed", ": 1 s."),
        ("sqrt+links:latency=0.1", ": √i seconds for worker i; links:latency=0.1."),
        ("fixed:scale=1.0/9.0", ": 1, 9 s by worker."),
        ("fixed:scale=" + "2/" * 9 + "7", ": 2 to 7 s by worker."),
        ("log-normal", ": log-normal (sigma=1.0) with a scale of i seconds for worker i."),
        ("stragglers", ": 1 s, and 5× that for 10% of the workers"),
        ("from-table:path=gone.csv", ": from-table:path=gone.csv."),
        ({"a": "linear", "b": "fixed:scale=3.0"}, " (b): 3 s."),
    ],
)
def test_worker_times_have_their_scale(times, words):
    result = replace(comparison([line("sync")]), origin={"identity": {"times": times}})
    assert f"Time per gradient{words}" in result.to_markdown()


def test_alpha_accuracy_and_final_window():
    problems = {
        name: ag.problems.Softmax("digits", n_workers=2, split="dirichlet", alpha=alpha, test=0.2)
        for name, alpha in (("skewed", 0.37), ("alpha=9", 9))
    }
    text = ag.compare(
        problems, "fixed", "sync", metric="accuracy", window=0.5, **QUICK
    ).to_markdown()
    assert "Final test accuracy of each method, without tuning; 1 seed." in text
    assert "; skewed: α = 0.37. " in text
    assert "the median of its last 50% of evaluations" in text


def test_stated_default_alpha_gives_the_same_partition():
    default = ag.problems.Softmax("digits", n_workers=3, split="dirichlet")
    alpha = float(describe_with_split(default).partition("α = ")[2])
    stated = ag.problems.Softmax("digits", n_workers=3, split="dirichlet", alpha=alpha)
    np.testing.assert_array_equal(default.shards.order, stated.shards.order)


def test_problem_without_a_name():
    problem = ag.Problem(
        gradient=lambda x: x - 1, loss=lambda x: (x[0] - 1) ** 2, dim=1, n_workers=2
    )
    sweep = ag.sweep(problem, "fixed", "sync", vary={"evaluations": [1, 2]}, **QUICK)
    assert "1 seed. User-defined problem, dimension 1, 2 workers. " in sweep.to_markdown()


def test_clients():
    problems = {
        split: ag.problems.Softmax("digits", n_workers=2, split=split, batch=64)
        for split in ("shuffled", "dirichlet")
    }
    clients = ag.Clients(epochs=2, stepsize=0.1)
    result = ag.compare(problems, "linear", "fedavg", clients=clients, **QUICK)
    assert "Worker i takes i seconds per gradient." in str(result)
    for text in (str(result), result.to_markdown()):
        assert "clients: epochs=2, stepsize=0.1." in text.lower()


@pytest.mark.parametrize(
    ("methods", "stepsizes", "given"),
    [
        (["sync", "pure"], {"sync": 0.1, "pure": [0.1, 0.2]}, "learning rate of sync"),
        (["sync", "m-sync"], [0.1], "learning rates"),  # m is tuned
        (["fedavg"], [0.1], "server rates"),  # the clients' rate is tuned
        (["fedasync", "pure"], {"fedasync": 0.1, "pure": [0.1, 0.2]}, "server rate of fedasync"),
        (["sync", "pure"], [0.1, 0.2], ""),
        (["sync", "pure"], [0.1], ""),
    ],
)
def test_given_learning_rate_is_not_called_tuned(methods, stepsizes, given):
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.ones(2), n_workers=2)
    options = QUICK | {"stepsizes": stepsizes}
    sweep = ag.sweep(problem, "linear", methods, vary={"evaluations": [1, 2]}, **options)
    result = sweep.points[0].comparison
    printed = " ".join(str(result).split())
    assert (f"Given, not tuned: the {given}" in printed) == bool(given)
    for run in (result, sweep):
        caption = run.to_markdown(labels=methods)
        assert (f"on other seeds, except for the given {given}" in caption) == bool(given)
    assert (f"the given {given}" in " ".join(str(sweep).split())) == bool(given)


def test_draw_per_gradient_is_stated_once():
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.ones(2), n_workers=2)
    result = ag.compare(problem, "exponential+per-gradient", "pure+accumulation", **QUICK)
    assert "for worker i; each gradient of a job has its own draw" in result.to_markdown()
