"""An option that the user wrote takes effect, or asgrad says that it does not."""

import inspect
import re
import warnings
from dataclasses import fields
from functools import cache, partial

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.errors import AsgradWarning
from asgrad.methods.recipes.parser import component_packages

CLASSES = {
    kind: catalogue(package) for kind, package in component_packages().items() if kind != "gossip"
}
PARTS = {
    name: cls
    for kind, classes in CLASSES.items()
    if kind not in ("method", "recipe")
    for name, cls in classes.items()
}
ONE_OF_EACH_KIND = ["fleet", "cosine:20", "sign", "delay-compensation", "heavy-ball"]
TIMES = "exponential:scale=sqrt+links:latency=4"
# These make a threshold, or a difference between the workers, matter in a short run.
CONTEXT = {
    ("fadas", "max_delay"): ",size=2",
    ("step-decay", "factor"): ",length=20",
    ("step-decay", "by"): ",length=20",
    ("muon", "iterations"): ",rule=authors",
    ("ata", "width"): ",batch=2",
}


@cache
def make_problem():
    rng = np.random.default_rng(0)
    data = rng.normal(size=(34, 6)), rng.integers(3, size=34)
    owners = np.repeat(np.arange(4), [5, 7, 9, 13])
    return ag.problems.Softmax(data, split=owners, batch=2)


@cache
def run(spec):
    """Return the final model of a recipe and its warnings, or None if it is rejected."""
    problem = make_problem()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            trace = ag.simulate(spec, TIMES, n_workers=4, jobs=200, problem=problem)
            model = ag.replay(trace, problem, 0.6, evaluations=0).models
        except ag.AsgradError:
            return None
    return model.tobytes(), [str(item.message).partition(": ")[2] for item in caught]


def list_values(cls, field):
    if isinstance(field.default, bool):
        return ["true", "false"]
    if isinstance(field.default, str):
        return sorted({field.default, *re.findall(r'"([\w-]+)"', inspect.getdoc(cls))})
    return [0, 0.02, 0.5, 1, 2, 3, 50]


def find_silent_options(template, name, cls):
    """Return the options of `name` whose valid values all give one model, without a warning."""
    silent = []
    # `min_workers` needs outages; see test_sync_absences.py.
    for field in filter(lambda field: field.init and field.name != "min_workers", fields(cls)):
        text = f"{name}:{field.name}={{}}{CONTEXT.get((name, field.name), '')}"
        specs = [template.format(text.format(value)) for value in list_values(cls, field)]
        reported = rf"({field.name}=|\+).* is ignored"  # the option, or a whole part
        models = []
        for model, messages in filter(None, map(run, specs)):
            models.append(model)
            if model != models[0] or any(re.match(reported, text) for text in messages):
                break
        else:
            silent += [template.format(f"{name}:{field.name}")] * (len(models) > 1)
    return silent


@pytest.mark.long
def test_options_of_methods_and_parts():
    silent = []
    for name, cls in CLASSES["method"].items():
        silent += find_silent_options("{}", name, cls)
    for name, cls in PARTS.items():
        silent += find_silent_options("pure+{}", name, cls)
    for name, cls in CLASSES["work"].items():
        for method in ("local-sgd:n=6", "rounds:grace=0"):
            silent += find_silent_options(method + "+{}", name, cls)
    assert silent == [
        "minibatch:distinct",  # it needs outages; see test_idle_pool.py
        "pure+clip-mean:pseudo_gradient",  # an aggregator without steps sends plain gradients
        "pure+top-k:per_tensor",  # it needs several tensors; see test_top_k_per_tensor.py
    ]


@pytest.mark.long
@pytest.mark.parametrize("name", CLASSES["recipe"])
def test_options_of_predefined_recipes_with_added_parts(name):
    templates = ["{}", *("{}+" + part for part in [*CLASSES["work"], *ONE_OF_EACH_KIND])]
    cls = CLASSES["recipe"][name]
    silent = [spec for t in templates for spec in find_silent_options(t, name, cls)]
    # That option needs three layers; see test_learner_loops.py.
    assert [spec for spec in silent if not spec.startswith("streaming-diloco:strided")] == []


@pytest.mark.slow
@pytest.mark.parametrize("work", CLASSES["work"])
def test_parts_added_to_local_steps_and_estimators(work):
    for part in [*ONE_OF_EACH_KIND, "sample-weights", "download"]:
        if result := run(f"pure+{work}+{part}"):
            model, messages = result
            is_reported = any("is ignored" in text for text in messages)
            assert (model == run(f"pure+{work}")[0]) == is_reported, part


@pytest.mark.parametrize(
    ("spec", "option", "correct"),
    [
        ("fedprox:mu=10+local-adam", "mu=10", "fedprox:mu=10+local-adam:proximal=10"),
        ("fedprox+local-steps", "mu=0.1", "fedprox+local-steps:proximal=0.1"),
        ("fedavg:local_steps=5+scaffold", "local_steps=5", "fedavg+scaffold:n=5"),
        ("fedavg:local_steps=10+scaffold:n=3", "local_steps=10", "fedavg+scaffold:n=3"),
        ("local-sgd+local-steps:n=3", "n=3", "local-sgd:n=8+local-steps"),
        ("streaming-diloco:keep=1+local-steps", "keep=1", "streaming-diloco:keep=1"),
        ("mu2+sample-weights", "sample-weights", "mu2"),
    ],
)
def test_error_names_the_option(spec, option, correct):
    with pytest.raises(ag.AsgradError, match=f": .?{option}.* would be ignored"):
        ag.simulate(spec, "fixed", n_workers=2, steps=1)
    assert ag.simulate(correct, "fixed", n_workers=2, steps=1).n_steps == 1


def test_option_that_matters_for_more_local_steps_only_warns():
    with pytest.warns(AsgradWarning, match="local_stepsize=0.1 of fedbuff is ignored"):
        ag.simulate("fedbuff:local_stepsize=0.1", "fixed", n_workers=2, steps=1)


def test_run_with_an_ignored_option_can_be_resumed(tmp_path, monkeypatch):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = partial(ag.train, problem, "fedprox+local-steps", 0.1, workers=ag.Virtual("fixed"))
    checkpoints = ag.Checkpoints(tmp_path)
    with pytest.raises(ag.AsgradError, match="would be ignored"):
        run(steps=2)
    with monkeypatch.context() as patch:  # earlier releases accepted the recipe
        patch.setattr(
            "asgrad.methods.recipes.ignored_parts.list_ignored_options", lambda recipe: []
        )
        expected = run(steps=4).model
        run(steps=2, checkpoints=checkpoints)
    with pytest.warns(AsgradWarning, match="would be ignored"):
        resumed = run(steps=4, checkpoints=checkpoints, resume=True)
    np.testing.assert_array_equal(resumed.model, expected)


def test_epoch_of_one_batch_disables_momentum():
    problem = ag.problems.Softmax("digits", n_workers=2)  # full gradients
    options = {"clients": "epochs=1,momentum=0.9,stepsize=0.1", "steps": 2}
    text = "momentum=0.9 of local-steps is ignored"
    with pytest.warns(AsgradWarning, match=text):
        run = ag.train(problem, "fedavg", 1.0, workers=ag.Virtual("fixed"), **options)
    with pytest.warns(AsgradWarning, match=text):
        ag.simulate(run.trace.header.recipe, "fixed", problem=problem, n_workers=2, steps=2)
    with pytest.warns(AsgradWarning, match=text):
        table = ag.compare(problem, "fixed", "fedavg", stepsizes=[1], seeds=1, **options)
    assert f"FedAvg: {text}" in table.to_markdown()
