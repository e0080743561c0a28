"""The parameters that a comparison tunes, and those that it reports as not tuned."""

import copy
import itertools
from dataclasses import dataclass, replace

import pytest

import asgrad as ag
from asgrad.methods import TuningRange
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.parser import kinds_by_name
from asgrad.methods.recipes.settings import list_untuned_parameters
from asgrad.methods.recipes.tuning_ranges import list_tuning_ranges, spell_out

pytestmark = pytest.mark.slow

CATALOG = [
    name if kind in ("method", "gossip", "recipe") else f"sync+{name}"
    for name, kind in kinds_by_name().items()
    if name != "torch"  # needs a function
]


def list_names(spec):
    return [span.parameter for span in list_tuning_ranges(parse_recipe("test", spec), 8, 1.0)]


@pytest.mark.parametrize("n_workers", [1, 3, 100])
def test_every_candidate_has_its_own_label_that_parses_back(n_workers):
    several = ["fedbuff:local_steps=3+clip", "fedasync:local_steps=2", "fadas+local-steps"]
    for spec in [*CATALOG, *several]:
        recipe = parse_recipe("test", spec)
        ranges = list_tuning_ranges(recipe, n_workers, 3.0)
        labels = []
        for values in itertools.product(*(span.values for span in ranges)):
            candidate = recipe
            for span, value in zip(ranges, values, strict=True):
                candidate = candidate.with_parameter(span.parameter, value)
            assert parse_recipe("test", candidate.label) == candidate
            assert len(candidate.components) == len(recipe.components)
            assert list_names(candidate) == list_names(spell_out(candidate)) == []
            labels.append(candidate.label)
        assert len(set(labels)) == len(labels)


@pytest.mark.parametrize(
    ("spec", "tuned", "untuned"),
    [
        ("pure", [], []),
        ("buffered", ["size"], []),
        ("buffered:size=10", [], []),
        (ag.methods.Buffered(10), [], []),
        (replace(ag.methods.Buffered(), concurrency=2), ["size"], []),
        ("fedbuff", ["size"], ["power=0.5", "local_steps=1"]),
        ("fedbuff:local_steps=2", ["size", "local_stepsize"], ["power=0.5"]),
        ("fedprox", ["local_stepsize"], ["local_steps=10", "mu=0.1", "weighted=false"]),
        ("fedprox:mu=0.1,local_steps=10,local_stepsize=0.01,weighted=true", [], []),
        ("fedavg+local-steps:n=10,stepsize=0.01,pseudo_gradient=true", [], ["weighted=false"]),
        ("fedasync:local_steps=2", ["local_stepsize"], []),
        ("fedasync+local-steps:n=2,pseudo_gradient=true", ["local-steps.stepsize"], []),
        ("scaffold", ["scaffold.stepsize"], ["scaffold.n=10"]),
        ("pure+local-steps:n=1", [], []),
        ("pure+clip:1.0+top-k", [], ["share=0.01", "feedback=false"]),
        ("sync+power-sgd", [], ["rank=1", "reuse=true"]),
        ("sync+top-k:k=1", [], ["feedback=false"]),
        ("sync+sign:feedback=true", [], []),
        ("sync+rand-k:k=2", [], ["feedback=false", "unbiased=true"]),
        ("ringmaster", ["max_delay"], ["stop_stale=false"]),
        ("sync+heavy-ball:0.3,weight_decay=0.1", [], ["decoupled=false"]),
        (
            "rounds:seconds=2+local-steps",
            ["local-steps.stepsize"],
            ["quorum=1", "max_delay=4", "first=2", "overlap=false"],
        ),
        ("sync+cosine+heavy-ball", [], ["length=10000", "momentum=0.9"]),
        ("sync+heavy-ball:0.3+top-k:k=2", [], ["feedback=false"]),
        ("choco+top-k", ["share"], ["graph=ring", "top-k.share=0.01"]),
    ],
)
def test_only_free_parameters_with_an_effect_are_listed(spec, tuned, untuned):
    recipe = parse_recipe("test", spec)
    for form in (recipe, copy.deepcopy(recipe), parse_recipe("test", spell_out(recipe))):
        assert form.label == recipe.label
        assert list_names(form) == tuned
        assert list_untuned_parameters(form, 8) == untuned


@pytest.mark.parametrize("spec", ["buffered", "fadas", "ca2fl", "rennala", "ringmaster", "m-sync"])
def test_ranges_include_the_simplest_case(spec):
    (span,) = list_tuning_ranges(parse_recipe("test", spec), 100, 1.0)
    assert span.values[0] == 1
    assert 3 <= len(span.values) <= 6


@pytest.mark.parametrize("spec", ["fedavg", "fedasync", "scaffold"])
def test_local_stepsizes_scale_with_the_smoothness(spec):
    (span,) = list_tuning_ranges(parse_recipe("test", spec), 4, 50.0)
    assert span.values == pytest.approx([0.002, 0.008, 0.032])


def test_subclass_inherits_no_range_and_may_declare_several():
    @dataclass(frozen=True)
    class Inheriting(ag.methods.Buffered):
        width: int = 2

    class Declaring(Inheriting):
        def tuning_range(self, n_workers):
            return [TuningRange("size", [1, 2]), TuningRange("width", [3, 4])]

    assert list_names(Inheriting()) == []
    assert list_untuned_parameters(ag.Recipe(Inheriting()), 4) == ["size=10", "width=2"]
    assert list_names((Declaring(), "mvr")) == ["size", "width", "p"]
    assert list_untuned_parameters(ag.Recipe(Declaring()), 4) == []


def test_aggregator_is_not_called_unweighted():
    class Weighing(ag.work.Aggregator):
        pass

    recipe = parse_recipe("test", ("fedavg", Weighing()))
    assert "weighted=false" not in list_untuned_parameters(recipe, 4)
