"""Tests of the elastic consistency measurements of training systems."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.consistency import SYSTEMS, systems, train

pytestmark = pytest.mark.slow


def test_default_systems_respect_their_bounds():
    problem = ag.problems.Softmax("digits", n_workers=3, split="shared", batch=8)
    parts = []
    results = list(systems(problem, 0.05, steps=300, progress=parts.append))
    assert [system.name for system in results] == list(SYSTEMS)
    assert sum(parts) == pytest.approx(1)
    for system in results:
        assert not system.consistency.ratio > 1 + 1e-9, (system.name, str(system.consistency))
        assert system.speed > 0 or system.name.partition(":")[0] in (
            "norm-bounded",
            "variance-bounded",
        )
        assert system.loss < np.log(10)  # the initial loss
    unbounded = {system.name for system in results if system.consistency.bound == np.inf}
    lost = {"pure+drops:share=0.1", "pure+top-k:share=0.1"}
    assert unbounded == {*lost, "hogwild"}
    faults = {system.name: system.consistency.n_missed for system in results}
    assert faults["sync"] == 0
    assert faults["sync+faults:n=2"] == faults["sync+faults:n=2,substitute=true"] == 600


def test_diverged_system_does_not_stop_the_others():
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=2, x0="ones")
    names = ["sync", "variance-bounded", "pure+clip:threshold=1e-9"]
    results = list(systems(problem, 1e5, names, steps=500))
    assert [system.loss < np.inf for system in results] == [False, False, True]
    assert results[0].consistency.formula == "the run diverged"


@pytest.mark.parametrize("name", ["pure+top-k:k=9", "lap:groups=3", "pure+adan", "norm-bounded:2"])
def test_invalid_system_is_rejected_before_training(error_line, name):
    problem, parts = ag.problems.Quadratic([1.0, 2.0], n_workers=2), []
    error_line(lambda: list(systems(problem, 0.1, ["sync", name], steps=5, progress=parts.append)))
    assert not parts


def test_default_systems_with_one_worker():
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=1)
    names = [system.name for system in systems(problem, 0.1, steps=2)]
    assert {"sync", "leashed", "variance-bounded"} < set(names)


def test_interrupt_stops_all_systems(monkeypatch):

    def interrupted(*args, **kwargs):
        return dataclasses.replace(train(*args, **kwargs), status="interrupted")

    monkeypatch.setattr("asgrad.experiments.consistency.train", interrupted)
    with pytest.raises(KeyboardInterrupt):
        systems(ag.problems.Quadratic([1.0, 2.0]), 0.1, ["sync"], steps=5)


def test_misspelled_system_gets_a_suggestion(error_line):
    problem, parts = ag.problems.Quadratic([1.0, 2.0], n_workers=2), []
    text = error_line(
        lambda: systems(problem, 0.1, ["sync", "leashd"], steps=5, progress=parts.append)
    )
    assert text.startswith("unknown system 'leashd'. Did you mean 'leashed'? Valid: ace, ")
    assert "norm-bounded" in text
    assert not parts
