"""Methods, worker times and recipe parts can be given as strings."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag


def test_string_equals_object():
    from_strings = ag.simulate("ringmaster:max_delay=2", "normal:scale=sqrt", n_workers=3, steps=30)
    from_objects = ag.simulate(
        ag.methods.Ringmaster(max_delay=2), ag.times.Normal("sqrt"), n_workers=3, steps=30
    )
    assert from_strings.equals(from_objects)
    problem = ag.problems.Tridiagonal(4, n_workers=3)
    by_text = ag.replay(
        from_strings, problem, 0.1, recipe="heavy-ball+koloskova:stale=drop+clip:0.5"
    )
    by_object = ag.replay(
        from_objects, problem, 0.1,
        recipe=(ag.encoders.Clip(0.5), ag.stepsizes.Koloskova("drop"), ag.optimizers.HeavyBall()),
    )  # fmt: skip
    np.testing.assert_array_equal(by_text.models, by_object.models)


def test_train_accepts_recipe_string():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, "random:wait=2+heavy-ball:momentum=0.5", 0.1, steps=3)
    assert run.trace.header.method == "random:wait=2"
    assert run.trace.header.recipe == "random:wait=2+heavy-ball:momentum=0.5"


@pytest.mark.parametrize(
    ("method", "times", "options", "message"),
    [
        ("ringmastr", "linear", {}, "unknown method 'ringmastr'. Did you mean 'ringmaster'?"),
        ("pure", "linaer", {}, "unknown worker times 'linaer'. Did you mean 'linear'?"),
        ("pure", "linear", {"recipe": "kolskova"}, "Did you mean 'koloskova' (stepsize rule)?"),
        ("pure", "linear", {"recipe": "heavy-bal"}, "Did you mean 'heavy-ball' (optimizer)?"),
        ("pure", "linear", {"recipe": 3}, "replay: a recipe must be a string such as"),
        (3, "linear", {}, "simulate: a recipe must be a string such as 'pure+koloskova' or an"),
    ],
)
def test_misspelled_name_suggests_closest(error_line, method, times, options, message):

    def run():
        trace = ag.simulate(method, times, n_workers=2, steps=3)
        ag.replay(trace, ag.problems.Tridiagonal(4, n_workers=2), 0.1, **options)

    assert message in error_line(run)
