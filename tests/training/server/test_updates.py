"""Update steps of the parameter server, and the model versions that they produce."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training.server.updates import ModelUpdater


def make() -> ModelUpdater:
    """Return an updater for a scalar model with x_0 = 1, two workers and γ = 0.5."""
    problem = ag.problems.Quadratic(np.ones(1), n_workers=2)
    method_init = ag.methods.Pure().begin(2, 0)
    return ModelUpdater(problem, ag.recipes.Parts(), method_init, np.ones(1), 0.5, "float64", {})


def step(updater: ModelUpdater, gradient: float, weight: float = 1.0) -> None:
    updater.add_row(-1, weight, gradient=np.array([[gradient]]))
    updater.step()


def test_steps_match_hand_calculation():
    """1 − ½·1 = ½; ½ − ½·(2·¼ + 1·1) = −¼; an empty step changes nothing."""
    updater = make()
    step(updater, 1.0)
    assert updater.model(1).item() == 0.5
    updater.add_row(-1, 0.25, gradient=np.array([[2.0]]))
    step(updater, 1.0)
    assert updater.model(2).item() == -0.25
    updater.step()
    assert updater.model(3).item() == -0.25


def test_version_is_kept_while_held():
    updater = make()
    updater.hold(0)
    updater.hold(0)
    for _ in range(50):
        step(updater, 1.0)
    updater.release(0)
    assert updater.model(0).item() == 1.0
    assert updater.snapshot([]).arrays()["model_steps"].tolist() == [0, 50]
    updater.release(0)
    assert updater.snapshot([]).arrays()["model_steps"].tolist() == [50]


def test_unread_versions_are_reused():
    updater = make()
    addresses = set()
    for i in range(1000):
        step(updater, 0.0)
        addresses.add(updater.model(i + 1).ctypes.data)
    assert len(addresses) <= 3


def test_views_stay_valid_when_storage_grows():
    updater = make()
    views = []
    for i in range(40):
        updater.hold(i)
        views.append(updater.model(i))
        step(updater, 1.0)
    assert [view.item() for view in views] == [1.0 - 0.5 * i for i in range(40)]
    assert [updater.model(i).item() for i in range(40)] == [1.0 - 0.5 * i for i in range(40)]


def test_read_only_gradient_is_not_modified():
    updater = make()
    gradient = np.array([[1.0]])
    gradient.flags.writeable = False
    updater.add_row(-1, 0.5, gradient=gradient)
    updater.step()
    assert updater.model(1).item() == 0.75
    assert gradient.item() == 1.0


def test_restore_rejects_mismatched_versions():
    updater, other = make(), make()
    step(updater, 1.0)
    with pytest.raises(ValueError, match="versions"):
        other.restore(updater.snapshot([]).arrays(), 0, {0: 1})
