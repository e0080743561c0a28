"""`ag.Problem(gradient=...)` warns if a parameter may not get what the user meant."""

from __future__ import annotations

import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning


def build(gradient, n_workers=4):
    return ag.Problem(gradient=gradient, loss=sum, dim=2, n_workers=n_workers)


@pytest.mark.parametrize(
    ("gradient", "text"),
    [
        (lambda x, client=0: x, "all 4 workers call gradient with client=0"),
        (lambda x, rng, *, worker_id=None: x, "worker_id=None"),
        (lambda x, hospital=0: x, "hospital=0"),
        (lambda x, i=1, **rest: x, "i=1"),
        (lambda w, features, y, lam: w, "worker, draw and rng as features, y, lam"),
    ],
)
def test_doubtful_parameter_gets_a_warning(gradient, text):
    with pytest.warns(AsgradWarning, match=text):
        (caveat,) = build(gradient)._caveats
    assert text in caveat


def test_other_parameters_get_none():
    assert not build(lambda x, client=0: x, n_workers=1)._caveats
    assert not build(lambda x, worker, offset=0: x)._caveats
    assert not build(lambda x, draw=0, lam=0.0, batch=8, n_clients=4, mask=None: x)._caveats
    assert not build(lambda x, client, step, generator: x)._caveats


@pytest.mark.slow
def test_comparison_shows_the_warning():
    with pytest.warns(AsgradWarning):
        problem = build(lambda x, client=0: x + 1)
    assert "client=0" in str(
        ag.compare(problem, "fixed", "sync", steps=3, stepsizes=[0.1], seeds=1)
    )
