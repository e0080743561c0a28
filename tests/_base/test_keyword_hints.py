"""Tests of the errors for unknown keywords."""

from operator import attrgetter

import pytest

import asgrad as ag


def get_message(function, keyword):
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{keyword}'") as caught:
        attrgetter(function)(ag)(**{keyword: 1})
    assert caught.type is TypeError
    return str(caught.value)


@pytest.mark.parametrize(
    ("function", "keyword", "expected"),
    [
        ("train", "lr", "mean stepsize=?"),
        ("train", "max_iter", "mean steps=?"),
        ("train", "save", "mean checkpoints=?"),
        ("train", "setps", "mean steps=?"),
        ("replay", "learning_rate", "mean stepsizes=?"),
        ("compare", "n_jobs", "mean threads=?"),
        ("sweep", "optimizer", "pure+heavy-ball"),
        ("advise", "workers", "mean n_workers=?"),
        ("Trace.from_delays", "worker", "mean workers=?"),
        ("simulate", "delay", "Trace.from_delays"),
        ("theory.certify", "lr", "mean stepsize=?"),
        ("problems.Perceptron", "batch_size", "mean batch=?"),
        ("problems.Quadratic", "dim", "Valid: spectrum, "),
    ],
)
def test_hint(function, keyword, expected):
    assert expected in get_message(function, keyword)


@pytest.mark.parametrize(
    ("function", "keyword"),
    [
        ("train", "n_jobs"),
        ("train", "seeds"),
        ("compare", "speeds"),
        ("simulate", "stepsize"),
        ("serve", "delay"),
        ("problems.Logistic", "n_features"),
    ],
)
def test_similar_name_with_other_meaning_is_not_suggested(function, keyword):
    assert "Did you mean" not in get_message(function, keyword)


def test_misplaced_arguments():
    problem = ag.problems.Tridiagonal(2, n_workers=1)
    with pytest.raises(TypeError, match=r"compare\(problem, times, methods, "):
        ag.compare(problem, ["pure"])
    with pytest.raises(TypeError, match=r"replay.* or train"):
        ag.simulate(problem, "pure", n_workers=1, steps=1)
    with pytest.raises(TypeError, match=r"ag\.schedules"):
        ag.train(problem, "pure", lambda step: 0.1, steps=1)


def test_positional_argument_leads_to_the_keywords():
    result = ag.replay(ag.Trace.from_delays([0]), ag.problems.Quadratic([1.0], n_workers=1), 0.1)
    with pytest.raises(TypeError, match=r"plot\(metric=\.\.\., x="):
        result.plot("loss")
