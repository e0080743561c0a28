"""How a subclass of a built-in class sets the options of its base class."""

from __future__ import annotations

from dataclasses import FrozenInstanceError, make_dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.specs import label
from asgrad.methods import Buffered, MSync
from asgrad.methods.recipes.tuned_parameter import replace_field
from asgrad.recipes import FedAvg
from asgrad.work import LocalAdam, LocalSteps, Scaffold


def run(component):
    recipe = ("sync", component) if isinstance(component, ag.work.Work) else component
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=5)
    return ag.replay(trace, ag.problems.Tridiagonal(3, n_workers=4, noise=0.1), 0.1).models


@pytest.mark.parametrize(
    ("base", "name", "value", "others"),
    [
        (LocalSteps, "momentum", 0.5, {}),
        (LocalSteps, "optimizer", "adam", {}),
        (LocalAdam, "momentum", 0.5, {}),
        (Scaffold, "weight_decay", 0.5, {}),
        (Buffered, "sampling", "queue", {"concurrency": 2}),
        (FedAvg, "concurrency", 2, {}),
        (MSync, "concurrency", 2, {"m": 2}),
    ],
)
def test_field_with_the_name_of_an_option_sets_it(base, name, value, others):
    cls = make_dataclass("Mine", [(name, type(value), value)], bases=(base,), frozen=True)
    models = run(cls(**others))
    np.testing.assert_array_equal(models, run(base(**others, **{name: value})))
    assert not np.array_equal(models, run(base(**others)))


@pytest.mark.parametrize("name", ["optimizer", "adam_decay"])
def test_aggregator_cannot_define_an_option_of_the_clients(name, error_line):
    text = error_line(lambda: type("Mine", (ag.Aggregator,), {name: 0.5}))
    assert f"{name} belongs to the clients" in text


def test_parameters_of_local_adam_come_first():
    work = LocalAdam(2, 0.1, 0.5, 0.6, 0.7, 0.8, stepsize_decay=0.9)
    assert label(work) == (
        "local-adam:n=2,stepsize=0.1,momentum=0.5,decay=0.6,epsilon=0.7,weight_decay=0.8,"
        "stepsize_decay=0.9"
    )


def test_option_is_set_on_a_subclass_with_its_own_constructor():
    class Own(LocalSteps):
        def __init__(self, rounds, **options):
            super().__init__(2 * rounds, **options)

    own = replace_field(Own(1), "optimizer", "adam")
    np.testing.assert_array_equal(run(own), run(LocalSteps(2, optimizer="adam")))


@pytest.mark.parametrize(("name", "value"), [("momentum", 0.9), ("optimizer", "adam")])
def test_assignment_to_an_option_is_an_error(name, value):
    class Own(LocalSteps):
        def __init__(self):
            super().__init__()
            setattr(self, name, value)

    with pytest.raises(FrozenInstanceError):
        Own()
