"""Declared tuning ranges, and recipes with a tuned parameter."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods import TuningRange
from asgrad.methods.recipes import parse_recipe


@dataclass
class Capped(ag.methods.Method):
    cap: int | None = None

    def tuning_range(self, n_workers):
        return TuningRange("cap", [1, n_workers]) if self.cap is None else None

    def start(self, server):
        server.assign(0)

    def arrive(self, server, worker, read_step):
        server.drop()


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("ringmaster", TuningRange("max_delay", (1, 3, 10, 40), 1)),
        ("ringmaster-lmo", TuningRange("max_delay", (1, 3, 10, 40), 1)),
        ("rennala", TuningRange("batch", (1, 3, 10, 40), 1)),
        ("ata", TuningRange("batch", (1, 3, 10, 40), 1)),
        ("malenia", TuningRange("batch", (9, 10, 40), 9)),
        ("aced", TuningRange("max_delay", (10, 20, 80), 1)),
        ("m-sync", TuningRange("m", (1, 3, 5, 8, 10), 1, 10)),
        ("minibatch", TuningRange("batch", (1, 3, 5, 8, 10), 1, 10)),
    ],
)
def test_built_in_ranges(spec, expected):
    recipe = parse_recipe("test", spec)
    assert recipe.tuning_range(10) == expected
    tuned = recipe.with_parameter(expected.parameter, 3)
    assert tuned.label == parse_recipe("test", f"{spec}:{expected.parameter}=3").label
    assert tuned == parse_recipe("test", tuned.label)
    assert tuned.tuning_range(10) is None
    for n_workers in (1, 2, 3):
        for value in recipe.tuning_range(n_workers).values:
            recipe.with_parameter(expected.parameter, value).method.begin(n_workers, 0)


def test_methods_without_a_main_parameter():
    assert ag.methods.Sync().tuning_range(10) is ag.methods.Pure().tuning_range(10) is None


def test_parts_are_kept():
    recipe = parse_recipe("test", "ringmaster-lmo:momentum=0.5+top-k:k=2")
    expected = "ringmaster-lmo:max_delay=7,momentum=0.5,rule=authors+top-k:k=2"
    assert recipe.with_parameter("max_delay", 7).label == expected


def test_user_defined_methods_and_recipes():
    class Stopping(ag.methods.Rennala):
        def __init__(self, batch=None):
            super().__init__(batch, stop_stale=True)

    @dataclass(frozen=True)
    class Preset(ag.methods.recipes.Named):
        def build(self):
            return ag.Recipe(ag.methods.Rennala())

    assert ag.Recipe(Capped()).tuning_range(4).values == (1, 4)
    assert ag.Recipe(Capped()).with_parameter("cap", 4).label == "Capped:cap=4"
    tuned = ag.Recipe(Stopping()).with_parameter("batch", 2)
    assert tuned.label == "Stopping:batch=2,stop_stale=true"
    assert Preset().recipe.with_parameter("batch", 2).label == "rennala:batch=2"


def test_integers_stay_integers():
    assert repr(TuningRange("a", np.array([4, 1, 4])).values) == "(1, 4)"
    assert repr(TuningRange("a", [1, 0.5]).values) == "(0.5, 1.0)"


@pytest.mark.parametrize(
    "arguments",
    [
        (3, [1]), ("a", []), ("a", 3), ("a", "12"), ("a", [np.nan]), ("a", [True]),
        ("a", [1], 2), ("a", [3], 1, 2), ("a", [1], np.nan), ("a", [1], None, "2"),
    ],
)  # fmt: skip
def test_invalid_range_is_rejected(arguments):
    with pytest.raises(ag.AsgradError, match="TuningRange"):
        TuningRange(*arguments)


@pytest.mark.parametrize(
    ("declared", "words"),
    [
        (TuningRange("size", [1]), "'size'; use one of batch"),
        (TuningRange("batch", [0, 1]), "batch must be"),
        ([1, 2], "the result of tuning_range"),
    ],
)
def test_invalid_declaration_is_rejected(declared, words):
    class Declaring(ag.methods.Rennala):
        def tuning_range(self, n_workers):
            return declared

    with pytest.raises(ag.AsgradError, match=words):
        ag.Recipe(Declaring()).tuning_range(4)
