"""Systems side by side: what is measured of each."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.consistency import SYSTEMS, systems, train


def test_no_system_is_less_consistent_than_its_bound():
    """All that are there by default, on real threads."""
    problem = ag.problems.Softmax("digits", n_workers=3, split="shared", batch=8)
    parts = []
    found = list(systems(problem, 0.05, steps=300, progress=parts.append))
    assert [one.name for one in found] == list(SYSTEMS)
    assert sum(parts) == pytest.approx(1)
    for one in found:
        assert not one.consistency.ratio > 1 + 1e-9, (one.name, str(one.consistency))
        assert one.speed > 0 or one.name.partition(":")[0] in ("norm-bounded", "variance-bounded")
        assert one.loss < np.log(10)  # of the model at the start
    unbounded = {one.name for one in found if one.consistency.bound == np.inf}
    lost = {"pure+drops:share=0.1", "pure+top-k:share=0.1"}
    assert unbounded == {*lost, "hogwild"}
    faults = {one.name: one.consistency.n_missed for one in found}
    assert faults["sync"] == 0
    assert faults["sync+faults:n=2"] == faults["sync+faults:n=2,substitute=true"] == 600


def test_a_system_that_diverges_costs_no_other():
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=2, x0="ones")
    names = ["sync", "variance-bounded", "pure+clip:threshold=1e-9"]
    found = list(systems(problem, 1e5, names, steps=500))
    assert [one.loss < np.inf for one in found] == [False, False, True]
    assert found[0].consistency.formula == "the run diverged"


@pytest.mark.parametrize("name", ["pure+top-k:k=9", "lap:groups=3", "pure+adan", "norm-bounded:2"])
def test_what_cannot_be_is_refused_before_the_first_trains(refused, name):
    problem, parts = ag.problems.Quadratic([1.0, 2.0], n_workers=2), []
    refused(lambda: list(systems(problem, 0.1, ["sync", name], steps=5, progress=parts.append)))
    assert not parts


def test_one_worker_has_systems_too():
    problem = ag.problems.Quadratic([1.0, 2.0], n_workers=1)
    names = [one.name for one in systems(problem, 0.1, steps=2)]
    assert {"sync", "leashed", "variance-bounded"} < set(names)


def test_ctrl_c_ends_all(monkeypatch):
    """Not only the run that hears it."""

    def interrupted(*told, **said):
        return dataclasses.replace(train(*told, **said), status="interrupted")

    monkeypatch.setattr("asgrad.experiments.consistency.train", interrupted)
    with pytest.raises(KeyboardInterrupt):
        systems(ag.problems.Quadratic([1.0, 2.0]), 0.1, ["sync"], steps=5)


def test_a_misspelt_system_is_refused_before_the_first_trains(refused):
    """With what there is, of every kind."""
    problem, parts = ag.problems.Quadratic([1.0, 2.0], n_workers=2), []
    text = refused(
        lambda: systems(problem, 0.1, ["sync", "leashd"], steps=5, progress=parts.append)
    )
    assert text.startswith("unknown system 'leashd'. Did you mean 'leashed'? Valid: ace, ")
    assert "norm-bounded" in text
    assert not parts
