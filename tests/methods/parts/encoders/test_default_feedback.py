"""`sign` and `power-sgd` have error feedback by default, wherever a worker can use it."""

import copy
from dataclasses import replace

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.experiments.comparison.storage import files
from asgrad.methods.recipes import parse_recipe


def test_sign_is_ef_signsgd():
    """Algorithm 1 of Karimireddy et al., on f(x) = Σ a_i x_i²/2."""
    a, stepsize = np.array([1.0, 0.3, 2.1]), 0.1
    x, residual = np.ones(3), np.zeros(3)
    for _ in range(20):
        corrected = stepsize * a * x + residual
        step = np.abs(corrected).mean() * np.sign(corrected)
        x, residual = x - step, corrected - step
    problem = ag.Problem(
        gradient=lambda x: a * x, loss=lambda x: a @ x**2 / 2, x0=np.ones(3), n_workers=1
    )
    trace = ag.simulate("sync+sign", "fixed", n_workers=1, steps=20)
    assert_allclose(ag.replay(trace, problem, stepsize).models[:, 0], x)


@pytest.mark.parametrize(
    ("spec", "feedback"),
    [
        ("sync+power-sgd:rank=2", "true"),
        ("fedavg+clip+sign+download", "true"),
        ("sync+sign:feedback=false", "false"),
        ("choco+sign", "false"),
        ("choco+power-sgd:reuse=false+drops", "false"),
        ("dasha:a=0.1+sign", "false"),
        ("dasha:a=0.1+sign:feedback=true", "true"),
    ],
)
def test_label_states_the_feedback(spec, feedback):
    label = ag.simulate(spec, "fixed", n_workers=2, steps=1).header.recipe
    assert f"feedback={feedback}" in label
    assert parse_recipe("test", label).label == label


def test_gossip_refuses_only_feedback_that_was_asked_for():
    encoder = copy.deepcopy(replace(ag.encoders.PowerSGD(), reuse=False))
    assert encoder.feedback is True
    assert ag.Recipe(ag.gossip.Choco(), encoder=encoder).encoder.feedback is False
    with pytest.raises(ag.AsgradError, match="must be stateless"):
        ag.simulate("choco+sign:feedback=true", "fixed", n_workers=2, steps=1)


def test_gossip_trace_replays_with_an_added_encoder():
    problem = ag.problems.Tridiagonal(4, n_workers=3)
    plain, signs = (ag.simulate(r, "fixed", n_workers=3, steps=9) for r in ("choco", "choco+sign"))
    added = ag.replay(plain, problem, 0.1, recipe="sign")
    assert_array_equal(added.models, ag.replay(signs, problem, 0.1).models)


class MySign(ag.encoders.Sign):
    """A user's subclass, whose name no migration knows."""


def test_stored_subclass_without_stated_feedback_replays_without_it():
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    trace = ag.simulate("sync+sign:feedback=false", "fixed", n_workers=1, steps=9)
    header = replace(trace.header, recipe="sync+MySign")
    stored = replace(trace, header=header, recipe=parse_recipe("test", ("sync", MySign())))
    assert_array_equal(*(ag.replay(each, problem, 0.1).models for each in (trace, stored)))


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_stored_comparison_answers_only_for_the_feedback_that_it_had(tmp_path, monkeypatch):
    def compare(method):
        options = {"stepsizes": [0.1], "steps": 3, "seeds": 1, "out": tmp_path / "run"}
        problem = ag.problems.Tridiagonal(4, n_workers=2)
        return ag.compare(problem, "fixed", [method], resume="auto", **options)

    compare("pure+sign:feedback=false")
    monkeypatch.setattr(files, "list_corrections", lambda _: ["the default feedback"])
    for method in ("pure+sign", "pure+sign:feedback=false"):
        with pytest.warns(ag.errors.AsgradWarning, match="stored result"):
            compare(method)
    with pytest.raises(ag.AsgradError, match=r"lacks the method pure\+sign:feedback=true"):
        compare("pure+sign:feedback=true")
