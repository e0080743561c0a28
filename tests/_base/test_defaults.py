"""Defaults are plain numbers, and `compare` still tells them from values that the user gave."""

import copy
from dataclasses import asdict, dataclass, replace

import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad._base.defaults import is_default
from asgrad._base.specs import get_fields, is_given
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.parser import component_packages
from asgrad.methods.recipes.tuning_ranges import list_tuning_ranges
from asgrad.recipes import FedBuff

MAIN_PARAMETERS = [
    (cls, field.name)
    for package in component_packages().values()
    for cls in catalogue(package).values()
    for field in get_fields(cls)
    if is_default(field.default)
]


def list_tuned(method):
    return [span.parameter for span in list_tuning_ranges(parse_recipe("test", method), 8, 1.0)]


@pytest.mark.parametrize(("cls", "name"), MAIN_PARAMETERS)
def test_default_is_plain_and_not_given(cls, name):
    default = getattr(cls, name)
    for duplicate in (lambda same: same, replace, copy.copy, copy.deepcopy):
        component = duplicate(cls())
        values = default, getattr(component, name), vars(component)[name], asdict(component)[name]
        assert {type(value) for value in values} in ({int}, {float})
        assert not is_given(component, name)
        assert is_given(duplicate(cls(**{name: default})), name)
        assert is_given(replace(component, **{name: default}), name)


@pytest.mark.parametrize("cls", catalogue(ag.recipes).values())
def test_parts_of_a_predefined_recipe_hold_plain_numbers(cls):
    recipe = cls().recipe
    for part in (recipe.named, recipe.method, *recipe.stages):
        assert not any(map(is_default, vars(part).values()))
    assert cls(**vars(cls())) == cls()


def test_replace_stops_tuning_only_the_replaced_field():
    base = FedBuff(local_steps=2)
    assert list_tuned(replace(base, power=0)) == ["size", "local_stepsize"]
    assert list_tuned(replace(base, size=10)) == ["local_stepsize"]
    assert list_tuned(FedBuff().build()) == ["size"]


@pytest.mark.parametrize("slots", [False, True])
def test_subclass_passes_a_default_to_its_own_parts(slots):
    @dataclass(frozen=True, slots=slots)
    class Unweighted(FedBuff):
        limit: int = 3

        def build(self):
            return ag.Recipe(ag.methods.Buffered(self.size, self.limit))

    assert list_tuned(replace(Unweighted(), limit=4)) == ["size"]
    assert list_tuned(Unweighted(size=10)) == []
