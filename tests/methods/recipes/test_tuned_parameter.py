"""The tuning ranges of recipe parts."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods import TuningRange
from asgrad.methods.recipes import parse_recipe


def make_tunable(base, field="width"):
    """Return a part with the field `field`, which it tunes unless it is set."""

    def tuning_range(self, n_workers):
        return None if getattr(self, field) else TuningRange(field, [1, n_workers])

    members = {"__annotations__": {field: int}, field: 0, "tuning_range": tuning_range}
    return dataclass(frozen=True)(type("Tunable", (base,), members))()


@pytest.mark.parametrize(
    "base",
    [
        ag.stepsizes.Koloskova,
        ag.schedules.Cosine,
        ag.work.LocalSteps,
        ag.encoders.Clip,
        ag.corrections.DelayCompensation,
        ag.optimizers.HeavyBall,
    ],
)
def test_range_of_any_part_is_used(base):
    recipe = parse_recipe("test", ("pure", make_tunable(base)))
    assert recipe.tuning_range(4) == TuningRange("width", [1, 4])
    tuned = recipe.with_parameter("width", 4)
    assert tuned.label == "pure+Tunable:width=4"
    assert tuned.tuning_range(4) is None


def test_stage_of_a_chain_is_tuned_and_the_preset_keeps_its_name():
    recipe = parse_recipe("test", ("dc-asgd", make_tunable(ag.encoders.Clip), "top-k"))
    tuned = recipe.with_parameter(recipe.tuning_range(4).parameter, 4)
    assert tuned.label == "dc-asgd+Tunable:width=4+top-k"


def test_method_comes_first():
    part = make_tunable(ag.optimizers.HeavyBall)
    assert parse_recipe("test", ("rennala", part)).tuning_range(4).parameter == "batch"
    assert parse_recipe("test", ("rennala:batch=2", part)).tuning_range(4).parameter == "width"


def test_field_that_the_method_has_too_is_qualified():
    part = make_tunable(ag.optimizers.HeavyBall, "batch")
    recipe = parse_recipe("test", ("rennala:batch=2", part))
    assert recipe.tuning_range(4).parameter == "Tunable.batch"
    assert recipe.with_parameter("Tunable.batch", 4).label == "rennala:batch=2+Tunable:batch=4"


def compare(methods, **options):
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    settings = {"until_time": 6, "stepsizes": [0.1], "evaluations": 3}
    return ag.compare(problem, "linear", methods, threads=1, **settings, **options)


def list_tried(comparison):
    return {trial.recipe for trial in comparison.tuning.trials}


@pytest.mark.slow
def test_resuming_tunes_an_added_subclass(tmp_path):
    recipe = "pure", make_tunable(ag.optimizers.HeavyBall)
    path = tmp_path / "run"
    compare(["pure+heavy-ball"], seeds=1, out=path)
    for seeds in (1, 2):
        extended = compare([recipe], seeds=seeds, out=path, resume=True)
        assert {line.method for line in extended.lines} == {"pure+heavy-ball", "pure+Tunable"}
        assert list_tried(extended) == {"pure+Tunable:width=1", "pure+Tunable:width=2"}


@dataclass(frozen=True)
class Damping(ag.Estimator):
    factor: float | None = None
    name = "damping"

    def tuning_range(self, n_workers):
        return None if self.factor else TuningRange("factor", [0.01, 1.0], 0.01, 1.0)

    def compute(self, job):
        job.send((self.factor or 0.01) * job.gradient(job.x))


def test_compare_tunes_an_estimator_that_is_given_by_name():
    """At a small stepsize, the undamped gradient makes more progress."""
    (settings,) = compare(["pure+damping"], seeds=1, metric="loss").tuning.settings
    assert settings.recipe == "pure+damping:factor=1.0"
