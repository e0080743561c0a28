"""A subclass keeps the names that its base class later gave to options."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import FrozenInstanceError, dataclass, make_dataclass, replace

import numpy as np
import pytest

import asgrad as ag
from asgrad._utils.specs import label
from asgrad.methods import CA2FL, Buffered, MSync
from asgrad.recipes import FADAS, FedAsync, FedAvg, FedBuff, FedProx
from asgrad.recipes._tuned_parameter import replace_field
from asgrad.work import LocalAdam, LocalSteps, Scaffold

LOCAL = ("epochs", "momentum", "weight_decay", "stepsize_decay")
CASES = [
    *((base, name) for base in (LocalSteps, Scaffold) for name in LOCAL),
    *((base, "sampling") for base in (Buffered, CA2FL, FedBuff, FADAS)),
    *((base, "concurrency") for base in (FedAvg, FedProx, FedAsync, MSync)),
    *((base, name) for base in (LocalSteps, LocalAdam) for name in ("optimizer", "adam_decay")),
    (LocalAdam, "epochs"),
]


def run(component):
    recipe = ("sync", component) if isinstance(component, ag.work.Work) else component
    trace = ag.simulate(recipe, "linear", n_workers=4, steps=5)
    return ag.replay(trace, ag.problems.Tridiagonal(3, n_workers=4), 0.1).models


@pytest.mark.parametrize("slots", [False, True])
@pytest.mark.parametrize(("base", "name"), CASES)
def test_own_field_keeps_its_position_and_sets_no_option(base, name, slots):
    fields = [("first", int, 0), (name, int, 3), ("last", int, 0)]
    cls = make_dataclass("Mine", fields, bases=(base,), frozen=True, slots=slots)
    mine = cls(*(getattr(base, key) for key in base.__match_args__), 1, 2, 3)
    assert label(replace(mine, last=4)) == f"Mine:first=1,{name}=2,last=4"
    with pytest.warns(UserWarning, match=f"{name} is redefined"):
        np.testing.assert_array_equal(run(mine), run(base()))


@pytest.mark.parametrize("decorate", [dataclass(frozen=True), lambda cls: cls])
@pytest.mark.parametrize("member", [0.9, property(lambda self: 0.9)])
def test_own_attribute_keeps_its_value(member, decorate):
    mine = decorate(type("Mine", (Scaffold,), {"momentum": member}))()
    assert mine.momentum == 0.9
    assert label(mine) == "Mine"


def test_subclass_of_local_adam_still_sets_its_momentum():
    cls = make_dataclass("Mine", [("momentum", float, 0.5)], bases=(LocalAdam,), frozen=True)
    np.testing.assert_array_equal(run(cls()), run(LocalAdam(10, 0.001, 0.5, 0.999, 1e-8)))


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("name", ["skip", "ordered", "start"])
def test_name_that_a_constructor_assigns_sets_no_option(name, is_first, tmp_path):
    base, path = ag.times.FromRates if name == "start" else ag.times.FromRun, tmp_path / "a.csv"
    if name == "start":
        path.write_text("worker,until,rate\n0,1,10\n0,2,30\n")
    else:
        ag.simulate("pure", "exponential", n_workers=1, steps=5).save(path)

    class Own(base):
        def __init__(self, path):
            if is_first:
                setattr(self, name, 2)
            super().__init__(path)
            if not is_first:
                setattr(self, name, 2)

    def simulate(model):
        times = ("fixed", ag.times.Uplink(model, size=25)) if name == "start" else model
        return ag.simulate("pure", times, n_workers=1, steps=9).step_times.tolist()

    own, builtin = deepcopy(Own(str(path))), base(str(path))
    assert getattr(own, name) == 2
    assert simulate(own) == simulate(builtin)
    assert f"{name}=" not in own.label
    with pytest.raises(FrozenInstanceError):
        setattr(builtin, name, 2)


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("is_dataclass", [False, True])
@pytest.mark.parametrize(
    ("base", "name", "value", "field"),
    [
        (LocalSteps, "optimizer", "adam", "n"),
        (LocalAdam, "adam_decay", 0.5, "n"),
        (ag.Aggregator, "optimizer", {"rate": 1}, "n"),
        (MSync, "concurrency", 3, "m"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*is redefined")
def test_name_that_post_init_assigns_sets_no_option(
    base, name, value, field, is_dataclass, is_first
):
    class Plain(base):
        if base is ag.Aggregator:

            def receive(self, server, message, job):
                return message

    class Own(Plain):
        def __post_init__(self):
            if not is_first:
                super().__post_init__()
            (object.__setattr__ if is_dataclass else setattr)(self, name, value)
            if is_first:
                super().__post_init__()

    own = (dataclass(frozen=True)(Own) if is_dataclass else Own)()
    Own._redefined_fields.clear()  # as in another process
    own = replace(deepcopy(own), **{field: 2})
    assert getattr(own, name) == value
    assert label(own) == f"Own:{field}=2"
    np.testing.assert_array_equal(run(own), run(Plain(**{field: 2})))
    with pytest.raises(FrozenInstanceError):
        setattr(MSync() if base is MSync else LocalSteps(), name, value)


def test_option_is_set_on_a_subclass_with_its_own_constructor():
    class Own(LocalSteps):
        def __init__(self, rounds):
            super().__init__(2 * rounds)

    own = replace_field(Own(1), "optimizer", "adam")
    np.testing.assert_array_equal(run(own), run(LocalSteps(2, optimizer="adam")))


def test_assignment_to_a_released_option_is_still_an_error():
    class Own(LocalSteps):
        def __init__(self):
            super().__init__()
            self.momentum = 0.9

    with pytest.raises(FrozenInstanceError):
        Own()
