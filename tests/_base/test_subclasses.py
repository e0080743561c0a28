"""The names of users' classes, and the hooks that they define in vain."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.methods.recipes import parse_recipe, parse_recipes
from asgrad.problems.validation import check_problem
from asgrad.times import parse_times

pytestmark = pytest.mark.slow


def subclass(base, **members):
    return type("Variant", (base,), members)


@pytest.mark.parametrize(
    "base",
    [
        ag.stepsizes.Koloskova,
        ag.schedules.Cosine,
        ag.work.LocalSteps,
        ag.work.MVR,
        ag.encoders.Clip,
        ag.corrections.DelayCompensation,
        ag.optimizers.HeavyBall,
        ag.gossip.DPSGD,
        ag.recipes.DCASGD,
    ],
)
def test_loaded_trace_never_replays_the_base_class(base, tmp_path, error_line):
    component = subclass(base)()
    recipe = ("pure", component) if ag.methods.recipes.is_part(component) else component
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3)
    trace = ag.simulate(recipe, "sqrt", n_workers=3, steps=5)
    assert trace.header.recipe.endswith("Variant")
    path = trace.save(tmp_path / "trace")
    assert "recipe=..." in error_line(lambda: ag.replay(ag.Trace.load(path), problem, 0.1))
    loaded = ag.replay(ag.Trace.load(path, recipe=recipe), problem, 0.1)
    np.testing.assert_array_equal(loaded.models, ag.replay(trace, problem, 0.1).models)


def test_subclass_of_method_and_times_has_its_own_label():
    times = subclass(ag.times.Fixed)(2.0), "outages"
    header = ag.simulate(subclass(ag.methods.Rennala)(2), times, n_workers=2, steps=1).header
    assert (header.method, header.times) == ("Variant:batch=2", "Variant(fixed):scale=2.0+outages")


def test_chosen_builtin_name_is_reported():
    part = subclass(ag.optimizers.HeavyBall, name="heavy-ball")()
    with pytest.warns(AsgradWarning, match="'heavy-ball' is also built in"):
        assert parse_recipe("test", ("pure", part)).label == "pure+heavy-ball"


@pytest.mark.parametrize(
    ("base", "name", "method", "times"),
    [
        (ag.methods.Pure, "rennala", "rennala:batch=2", "sqrt"),
        (ag.methods.Sync, "asgd", "asgd", "sqrt"),
        (ag.encoders.Clip, "sign", "pure+sign", "sqrt"),
        (ag.times.Fixed, "pareto", "pure", "pareto"),
    ],
)
def test_string_with_shadowed_name_is_reported(base, name, method, times, recwarn):
    cls = subclass(base, name=name)
    ag.simulate("sync+clip", "linear", n_workers=2, steps=1)
    assert not recwarn
    with pytest.warns(AsgradWarning, match=f"{cls.__name__}: the name '{name}' is also built in"):
        ag.simulate(method, times, n_workers=2, steps=1)


def test_checkpoint_of_the_base_class_does_not_resume(tmp_path, error_line):
    problem = ag.problems.Quadratic(np.ones(2), n_workers=3)

    def train(part, steps, **options):
        workers = ag.Virtual("sqrt")
        return ag.train(problem, ("pure", part), 0.1, workers=workers, steps=steps, **options)

    checkpoints = ag.Checkpoints(tmp_path)
    variant = subclass(ag.optimizers.HeavyBall)()
    train("heavy-ball", 5, checkpoints=checkpoints)
    text = error_line(lambda: train(variant, 10, checkpoints=checkpoints, resume=True))
    assert "pure+heavy-ball" in text
    assert "pure+Variant" in text


def define_thinned(default):
    @dataclass(frozen=True)
    class Thinned(ag.encoders.Clip):
        threshold: float = default
        name = "thinned"

    return Thinned


def test_names_work_in_strings():
    class Eagerly(ag.methods.Pure):
        pass

    class Leisurely(ag.Times):
        def seconds(self, worker, draw, start):
            return 3.0

    cls = define_thinned(1.0)
    recipes = parse_recipes("test", "Eagerly+thinned:threshold=2|3")
    assert recipes == [ag.Recipe(Eagerly(), encoder=cls(value)) for value in (2, 3)]
    assert ag.simulate("Eagerly", "Leisurely", n_workers=1, steps=1).step_times[0] == 3.0
    assert type(parse_times("test", "Leisurely")) is Leisurely


def test_latest_definition_wins():
    classes = [define_thinned(1.0), define_thinned(2.0)]
    assert type(parse_recipe("test", "pure+thinned").encoder) is classes[1]


def test_ambiguous_name_is_rejected(error_line):
    class First(ag.methods.Pure):
        name = "twin-name"

    class Second(ag.methods.Sync):
        name = "twin-name"

    text = error_line(lambda: parse_recipe("test", "twin-name"))
    assert "belongs to several classes" in text
    assert First.__name__ in text
    assert Second.__name__ in text


def hook(*arguments):
    """Do nothing."""


@pytest.mark.parametrize(
    ("base", "name", "value"),
    [
        (ag.methods.Pure, "n_alarms", hook),
        (ag.gossip.DPSGD, "kernel", staticmethod(hook)),
        (ag.recipes.DCASGD, "tuning_range", hook),
        (ag.stepsizes.Koloskova, "observe", staticmethod(hook)),
        (ag.schedules.Cosine, "for_workers", hook),
        (ag.work.LocalSteps, "kernel", staticmethod(hook)),
        (ag.work.LocalSteps, "compute", hook),
        (ag.work.MVR, "kernel", staticmethod(hook)),
        (ag.encoders.Clip, "parameters_for", hook),
        (ag.corrections.DelayCompensation, "n_bytes", hook),
        (ag.optimizers.HeavyBall, "feedback", True),
    ],
)
def test_hook_of_another_kind_is_reported(base, name, value):
    component = subclass(base, **{name: value})()
    recipe = ("pure", component) if ag.methods.recipes.is_part(component) else component
    with pytest.raises(ag.AsgradError, match=f"Variant: {name} would be ignored"):
        parse_recipe("test", recipe)


@pytest.mark.parametrize(
    ("base", "name", "meant"),
    [
        (ag.work.MVR, "recieve", "receive"),
        (ag.work.MVR, "directions", "direction"),
        (ag.optimizers.HeavyBall, "tuning_ranges", "tuning_range"),
    ],
)
def test_misspelled_hook_is_reported(base, name, meant):
    with pytest.raises(ag.AsgradError, match=f"never calls {name}. Did you mean {meant}"):
        parse_recipe("test", ("pure", subclass(base, **{name: hook})()))


def test_ignored_hooks_of_times_and_problems_are_reported():
    with pytest.raises(ag.AsgradError, match="Variant: seconds would be ignored"):
        parse_times("test", subclass(ag.times.Fixed, seconds=hook)())
    with pytest.raises(ag.AsgradError, match="Variant: tuning_range would be ignored"):
        check_problem("test", subclass(ag.problems.Tridiagonal, tuning_range=hook)(3))
    with pytest.raises(ag.AsgradError, match="Variant: runs ignore its gradient"):
        check_problem("test", subclass(ag.problems.Tridiagonal, gradient=hook)(3))


def test_helpers_and_data_with_the_name_of_a_hook_are_accepted(recwarn):
    @dataclass(frozen=True)
    class Helped(ag.methods.Pure):
        seconds: float = 1.0

        def observe(self):
            return "x"

        def defaults(self, n_workers):
            return self.observe()

    parse_recipe("test", Helped())
    assert not recwarn
