"""Tests of parsing recipe strings, labels and parse errors."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad import (
    corrections,
    encoders,
    gossip,
    methods,
    optimizers,
    recipes,
    schedules,
    stepsizes,
    work,
)
from asgrad._base.catalog import catalogue
from asgrad._base.specs import label, split
from asgrad.methods.recipes import parse_recipe, parse_recipes, parse_replay_parts
from asgrad.methods.recipes.base import PART_KINDS
from asgrad.methods.recipes.parser import kinds_by_name
from asgrad.recipes import Recipe
from asgrad.trace import Header

pytestmark = pytest.mark.slow

COUNT = st.one_of(st.none(), st.integers(1, 2**40))
POSITIVE = st.one_of(st.floats(1e-300, 1e300), st.integers(1, 10**30).map(float))
METHODS = st.one_of(
    st.builds(methods.Pure, wait=st.integers(1, 99)),
    st.builds(methods.Shuffled, once=st.booleans(), wait=st.integers(1, 9), concurrency=COUNT),
    st.builds(methods.Ringmaster, max_delay=COUNT, stop_stale=st.booleans()),
    st.builds(methods.MSync, m=COUNT),
    st.just(methods.Sync()),
)
STEPSIZES = st.one_of(
    st.just(stepsizes.Constant()),
    st.builds(
        stepsizes.Koloskova,
        stale=st.sampled_from(["shrink", "drop"]),
        concurrency=COUNT,
        smoothness=st.one_of(st.none(), POSITIVE),
    ),
    st.builds(stepsizes.Mishchenko, st.just("strongly-convex"), POSITIVE, POSITIVE),
)
ENCODERS = st.one_of(st.none(), st.builds(encoders.Clip, threshold=POSITIVE))
CORRECTIONS = st.one_of(
    st.none(),
    st.builds(corrections.Mixing, local_stepsize=POSITIVE),
    st.builds(corrections.DelayCompensation, POSITIVE, st.one_of(st.none(), st.just(0.9))),
)
OPTIMIZERS = st.one_of(
    st.just(optimizers.SGD()),
    st.builds(optimizers.HeavyBall, momentum=st.floats(0, 1, exclude_max=True)),
)
RECIPES = st.builds(
    Recipe, METHODS, stepsize=STEPSIZES, encoder=ENCODERS, correction=CORRECTIONS,
    optimizer=OPTIMIZERS,
)  # fmt: skip


@settings(max_examples=150, deadline=None, derandomize=True)
@given(recipe=RECIPES, order=st.permutations(list(PART_KINDS)))
def test_label_round_trips(recipe: Recipe, order: list[str]):
    """Includes numbers such as 1e+300, and parts in any order."""
    assert parse_recipe("test", recipe.label) == recipe
    assert parse_recipe("test", recipe.label).label == recipe.label
    parts = [part for kind in order if (part := getattr(recipe, kind)) is not None]
    pieces = [recipe.method.label, *map(label, parts)]
    assert parse_recipe("test", "+".join(pieces)) == recipe
    assert parse_recipe("test", tuple(pieces)) == recipe
    assert parse_recipe("test", (recipe.method, *parts)) == recipe


@dataclass(frozen=True)
class WithStrings(ag.Method):
    """A method with string parameters."""

    text: str = ""
    other: str | None = None

    name: ClassVar[str] = "spoken"

    def start(self, server):
        server.assign(0)

    def arrive(self, server, worker, read_step):
        server.apply()


@pytest.fixture
def export_class(monkeypatch):
    """A function that temporarily exports a class from a package."""

    def export(package, cls):
        monkeypatch.setattr(package, cls.__name__, cls, raising=False)
        monkeypatch.setattr(package, "__all__", [*package.__all__, cls.__name__])

    return export


@settings(max_examples=300, deadline=None, derandomize=True)
@given(text=st.text(), other=st.one_of(st.none(), st.text(alphabet='+|,="\\: a1e')))
def test_string_parameters_round_trip(text: str, other: str | None):
    """Includes the characters of the recipe syntax."""
    recipe = Recipe(WithStrings(text, other), stepsize=stepsizes.Koloskova("drop"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(methods, "WithStrings", WithStrings, raising=False)
        patch.setattr(methods, "__all__", [*methods.__all__, "WithStrings"])
        assert parse_recipes("test", recipe.label) == [recipe]


@pytest.mark.parametrize(
    ("text", "recipe"),
    [
        ("pure", Recipe(methods.Pure())),
        (" pure : 2 + clip ", Recipe(methods.Pure(2), encoder=encoders.Clip())),
        ("pure+clip:1e+3+koloskova", Recipe(methods.Pure(), encoder=encoders.Clip(1000.0),
                                            stepsize=stepsizes.Koloskova())),
        ("pure+constant+sgd", Recipe(methods.Pure())),
        ("pure:wait=+2", Recipe(methods.Pure(2))),
        ("pure+clip:+.5", Recipe(methods.Pure(), encoder=encoders.Clip(0.5))),
        ("ringmaster:3,stop_stale=true+heavy-ball:0.5", Recipe(methods.Ringmaster(3, True),
                                                    optimizer=optimizers.HeavyBall(0.5))),
    ],
)  # fmt: skip
def test_informal_spellings_parse(text, recipe):
    assert parse_recipe("test", text) == recipe


def test_label_orders_parts_and_omits_defaults():
    recipe = parse_recipe("test", "pure:wait=1+heavy-ball:momentum=0.9+sgd"[:-4])
    assert recipe.label == "pure+heavy-ball"
    assert parse_recipe("test", "pure+clip+heavy-ball+mishchenko").label == (
        "pure+mishchenko+clip+heavy-ball"
    )


def test_alternatives_expand_to_all_combinations():
    expanded = [recipe.label for recipe in parse_recipes("test", "shuffled:wait=1|2|5")]
    assert expanded == ["shuffled", "shuffled:wait=2", "shuffled:wait=5"]
    text = "ringmaster:2|3,stop_stale=true|false+mishchenko:convex|practical,smoothness=1e+2|3"
    expanded = parse_recipes("test", text)
    expected = [
        Recipe(methods.Ringmaster(r, stop), stepsize=stepsizes.Mishchenko(setting, smoothness))
        for r in (2, 3)
        for stop in (True, False)
        for setting in ("convex", "practical")
        for smoothness in (100.0, 3)
    ]
    assert expanded == expected


def test_alternatives_are_accepted_only_by_compare(error_line):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    comparison = ag.compare(problem, "linear", ["pure:wait=1|2", "sync"], steps=9, seeds=1,
                       stepsizes=[0.1])  # fmt: skip
    assert {cell.method for cell in comparison.cells} == {"pure", "pure:wait=2", "sync"}
    message = (
        "'pure:wait=1|2' expands to 2 recipes; pass only one, or separate per-worker values "
        "with /, as in 1/2/5."
    )
    trace = ag.simulate("pure", "linear", n_workers=2, steps=3)
    for caller, call in {
        "simulate": lambda: ag.simulate("pure:wait=1|2", "linear", n_workers=2, steps=3),
        "train": lambda: ag.train(problem, "pure:wait=1|2", 0.1, steps=3),
        "replay": lambda: ag.replay(trace, problem, 0.1, recipe="pure:wait=1|2"),
    }.items():
        assert error_line(call) == f"{caller}: {message}"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("pur", "unknown method 'pur'. Did you mean 'pure'? Valid: method ace, "),
        ("sync, pure", "pass several as a list: ['sync', 'pure']. Valid: "),
        ("kolskova", "unknown method 'kolskova'. Did you mean 'koloskova' (stepsize rule)?"),
        ("pure+kolskova", "unknown part 'kolskova'. Did you mean 'koloskova' (stepsize rule)? "
                          "Valid: stepsize rule constant, fleet, hinge, "),
        ("pure+clipp:3", "unknown part 'clipp'. Did you mean 'clip' (encoder)?"),
        ("pure+heavyball", "Did you mean 'heavy-ball' (optimizer)?"),
        ("pure+momentum:0.9", "Did you mean 'heavy-ball' (optimizer)?"),
        ("AsGrad", "paper are 'pure', 'random' and 'shuffled'. Valid: "),
        ("shuffle-once", "Did you mean 'reshuffling:once=true'?"),
        ("pure+error_feedback", "Did you mean 'top-k:feedback=true' (encoder)?"),
        ("pure+AdamW", "Did you mean 'adam:decoupled=true' (optimizer)?"),
        ("pure+weight_decay:1e-4", "Did you mean 'sgd:weight_decay=0.0001' (optimizer)?"),
        ("pure+rennla", "unknown part 'rennla'. Did you mean 'rennala' (method)?"),
        ("koloskova", "'koloskova' is not a method; a recipe starts with a method, as in pure+"),
        ("koloskova+pure", "'pure' is a method, not a part; a recipe has exactly one method"),
        ("pure+sync", "'sync' is a method, not a part"),
        ("pure+koloskova+clip+mishchenko", "'koloskova' and 'mishchenko' are of the same kind; a "
                                           "recipe can have only one stepsize rule."),
        ("pure+clip+clip", "are of the same kind; a recipe can have only one encoder."),
        ("pure+", "'+' needs a name on both sides."),
        ("pure++clip", "'+' needs a name on both sides."),
        ("", "a recipe must begin with a method, such as 'pure', got ''."),
        ("pure:wait=1|", "'|' needs a value on both sides."),
        ("pure|sync", "unknown method 'pure|sync'"),
        ("pure+koloskova:stal=drop", "unknown parameter of koloskova 'stal'. Did you mean 'stale'"),
        ("pure+koloskova:stale=dro", "Did you mean 'drop'?"),
        ("pure+clip:threshold=-1", "Clip: threshold must be finite and > 0, got -1."),
        ("local-sgd+accumulation:n=2", "LocalSGD: a recipe must not have +accumulation:n=2"),
        (("pure", 3), "test: a recipe must be a string such as 'pure+koloskova' or an object"),
        (None, "test: a recipe must be a string such as"),
        (methods.Pure, "test: a recipe must be a string such as"),
    ],
)  # fmt: skip
def test_invalid_recipe_is_rejected(text, message, error_line):
    assert message in error_line(lambda: parse_recipe("test", text))


@pytest.mark.parametrize("part", ["Accumulation", "LocalSteps"])
def test_wrong_list_length_names_the_part(part, error_line):
    recipe = Recipe(methods.Pure(), work=getattr(work, part)((1, 2)))
    assert error_line(lambda: ag.simulate(recipe, "linear", n_workers=3, steps=1)) == (
        f"{part}: n must have one value for each of the 3 workers, got 2."
    )


def test_recipe_rejects_wrong_types(error_line):
    assert error_line(lambda: Recipe(methods.Pure(), stepsize=0.1)) == (
        "Recipe: stepsize must be a Stepsize, for instance ag.stepsizes.Mishchenko(), got 0.1."
    )
    assert "method must be a Method, for instance ag.methods.Pure(), got 'pure'" in error_line(
        lambda: Recipe("pure")
    )


def test_names_are_unique_across_kinds():
    packages = (
        methods, gossip, recipes, stepsizes, schedules, work, encoders, corrections, optimizers,
    )  # fmt: skip
    names = [name for package in packages for name in catalogue(package)]
    assert sorted([*names, "asgd", "async"]) == sorted(kinds_by_name())


@dataclass(frozen=True)
class Gentle(recipes.Named):
    """Pure asynchronous SGD that ignores stale gradients and clips the others.

    Parameters
    ----------
    threshold : float > 0
    """

    threshold: float = 0.5

    name: ClassVar[str] = "gentle"
    reference: ClassVar[str] = "nowhere"

    def build(self) -> Recipe:
        """Return the recipe."""
        return Recipe(
            methods.Pure(wait=2),
            stepsize=stepsizes.Koloskova("drop", concurrency=1),
            encoder=encoders.Clip(self.threshold),
        )


def test_named_recipe_replaces_method(export_class):
    """It keeps its name, and explicit parts override its own."""
    export_class(methods.recipes, Gentle)
    plain = parse_recipe("test", "gentle")
    assert plain == Gentle().build() == parse_recipe("test", Gentle())
    assert plain.label == "gentle"
    changed = parse_recipe("test", "gentle:threshold=2+constant+heavy-ball")
    assert changed == dataclasses.replace(
        Gentle(2).build(), stepsize=stepsizes.Constant(), optimizer=optimizers.HeavyBall()
    )
    assert changed.label == "gentle:threshold=2+constant+heavy-ball"
    assert parse_recipe("test", changed.label) == changed
    assert [recipe.label for recipe in parse_recipes("test", "gentle:1|2")] == [
        "gentle:threshold=1", "gentle:threshold=2",
    ]  # fmt: skip
    trace = ag.simulate("gentle", "linear", n_workers=3, steps=20)
    assert (trace.header.method, trace.header.recipe) == ("pure:wait=2", "gentle")
    problem = ag.problems.Tridiagonal(4, n_workers=3)
    default, same = (
        ag.replay(trace, problem, 0.3, recipe=spec)
        for spec in (None, "koloskova:drop,concurrency=1+clip:0.5")
    )
    np.testing.assert_array_equal(default.models, same.models)


HEADER = Header("pure:wait=2", "linear", 3, 0, 1.0, "steps", recipe="pure:wait=2+clip")


@pytest.mark.parametrize(
    ("spec", "parts"),
    [
        (None, recipes.Parts(encoder=encoders.Clip())),
        ("pure:wait=2", recipes.Parts()),
        ("pure:2+heavy-ball", recipes.Parts(optimizer=optimizers.HeavyBall())),
        ("heavy-ball", recipes.Parts(optimizer=optimizers.HeavyBall())),
        (optimizers.HeavyBall(), recipes.Parts(optimizer=optimizers.HeavyBall())),
        (recipes.Parts(optimizer=optimizers.HeavyBall()),
         recipes.Parts(optimizer=optimizers.HeavyBall())),
        ((optimizers.HeavyBall(), "clip"),
         recipes.Parts(optimizer=optimizers.HeavyBall(), encoder=encoders.Clip())),
        (Recipe(methods.Pure(2), encoder=encoders.Clip(3.0)),
         recipes.Parts(encoder=encoders.Clip(3.0))),
    ],
)  # fmt: skip
def test_replay_uses_trace_parts_or_given_ones(spec, parts):
    parsed = parse_replay_parts("replay", spec, HEADER)
    assert {kind: getattr(parsed, kind) for kind in PART_KINDS} == {
        kind: getattr(parts, kind) for kind in PART_KINDS
    }


def test_replay_rejects_other_method(error_line):
    expected = "replay: the trace was recorded with method 'pure:wait=2', but the recipe has 'sync'"
    for spec in ("sync+clip", methods.Sync(), Recipe(methods.Sync()), ("sync", "clip")):
        assert expected in error_line(lambda spec=spec: parse_replay_parts("replay", spec, HEADER))


def test_replay_rejects_other_job_sizes(error_line):
    """The trace fixes the job sizes, so a different n would be silently ignored."""
    problem = ag.problems.Tridiagonal(4, n_workers=3)

    def replay(recipe, spec):
        trace = ag.simulate(recipe, "linear", n_workers=3, steps=6)
        return ag.replay(trace, problem, 0.1, recipe=spec, evaluations=1)

    assert error_line(lambda: replay("pure", "accumulation:n=3")) == (
        "replay: +accumulation:n=3 must have n=1, the number of gradients per job in the trace; "
        "simulate a new trace to change the job size."
    )
    text = error_line(lambda: replay("pure+local-steps:n=1/2/3", "local-steps:n=2"))
    assert "must have n=1/2/3, the number" in text
    replay("pure+accumulation:n=2", "local-steps:n=2,stepsize=0.2")
    replay("local-sgd:n=7", "local-steps:stepsize=0.2")  # the method sets n


def test_misspelled_replay_part_is_reported_as_part(error_line):
    for spec in ("heavy-bal", "pure:2+heavy-bal", ("clip", "heavy-bal")):
        text = error_line(lambda spec=spec: parse_replay_parts("replay", spec, HEADER))
        assert text.startswith("unknown part 'heavy-bal'. Did you mean 'heavy-ball' (optimizer)?")


def test_replay_does_not_instantiate_user_method(error_line):
    """User-defined parts, unlike the method, must be passed again."""
    header = dataclasses.replace(HEADER, method="mine:a+b", recipe="mine:a+b+clip:2")
    assert parse_replay_parts("replay", None, header) == recipes.Parts(encoder=encoders.Clip(2))
    assert parse_replay_parts("replay", "mine:a+b+clip:3", header).encoder == encoders.Clip(3)
    header = dataclasses.replace(header, recipe="mine:a+b+shrink:2")
    assert error_line(lambda: parse_replay_parts("replay", None, header)).startswith(
        "replay: the trace was recorded with recipe 'mine:a+b+shrink:2': unknown part 'shrink'. "
    )
    header = dataclasses.replace(header, method='a|b"c', recipe='a|b"c+clip:2')
    assert parse_replay_parts("replay", None, header) == recipes.Parts(encoder=encoders.Clip(2))


@pytest.mark.parametrize(
    ("text", "pieces"),
    [
        ("", [""]),
        ("a,b", ["a", "b"]),
        (",a,,", ["", "a", "", ""]),
        ('"a,b",c', ['"a,b"', "c"]),
        (r'"a\",b",c', [r'"a\",b"', "c"]),
        ('"a,b', ['"a', "b"]),
    ],
)
def test_split_ignores_separators_in_quotes(text, pieces):
    assert split(text, ",") == pieces


def test_condition_in_recipe_points_to_times(error_line):
    text = error_line(lambda: ag.simulate("pure+outages", "linear", n_workers=2, steps=3))
    assert "It modifies worker times, as in 'linear+outages': use --times" in text
