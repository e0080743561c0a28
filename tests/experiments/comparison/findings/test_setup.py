"""Tests of the record of a comparison's setup, and of the texts that are derived from it."""

from __future__ import annotations

import json
import warnings
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.experiments.comparison.setup_recording import read_times
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.base import is_part
from asgrad.methods.recipes.parser import component_packages
from asgrad.methods.recipes.settings import read_recipe
from asgrad.problems.settings import read_problem

pytestmark = pytest.mark.slow

QUICK = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "threads": 1}
RELEASES = Path(__file__).parents[3] / "compat" / "releases"
CANDIDATES = (
    *("cosine:length=5", "build()", "cap", "lmo"),
    *(True, False, 1, 2, 3, 7, 0.25, 0.5, 2.5, 0.001, (1, 2, 3, 4)),
    *(
        "adam",
        "star",
        "lazy",
        "queue",
        "seconds",
        "drop",
        "convex",
        "samples",
        "stochastic",
        "int2",
        "round",
    ),
    *("matrices", "divide", "authors", "hinge", "sqrt", "rms", "original", ag.times.Gamma()),
)


def run(methods, times="fixed", problem=None, **options):
    problem = problem or ag.problems.Tridiagonal(20, n_workers=4, noise=0.125)
    return ag.compare(problem, times, methods, **QUICK | {"until_time": 20} | options)


def find(result, role, method=""):
    """Return the value and the source of each setting of the first matching component."""
    components = result.setup().to_dict()["components"]
    first = next(c for c in components if (c["role"], c["method"]) == (role, method))
    return {name: (s["value"], s["source"]) for name, s in first["settings"].items()}


def flatten(text):
    return " ".join(str(text).split())


def vary(component):
    """Yield valid copies of `component` in which one field has another value."""
    for field in fields(component):
        for value in CANDIDATES:
            with suppress(ag.AsgradError, TypeError, ValueError):
                if (changed := replace(component, **{field.name: value})) != component:
                    yield changed


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_different_recipes_of_the_catalog_have_different_records():
    unvaried = []
    classes = [
        cls for package in component_packages().values() for cls in catalogue(package).values()
    ]
    for cls in classes:
        component = cls(print, 1.0) if cls is ag.optimizers.Torch else cls()
        seen = {}
        names = {field.name for field in fields(cls)}
        for changed in (component, *vary(component)):
            with suppress(ag.AsgradError):
                other = parse_recipe("test", ("sync", changed) if is_part(changed) else changed)
                assert seen.setdefault(repr(read_recipe(other, other, [], 4)), other) == other
                names = {n for n in names if getattr(changed, n) == getattr(component, n)}
        unvaried += [f"{cls.name}.{name}" for name in sorted(names)]
    # Their classes reject a change of these fields alone.
    of_learners = "momentum", "proximal", "pseudo_gradient"
    assert unvaried == [
        "ad-psgd.slack",
        "ad-psgd.weights",
        "fedasync.max_delay",
        "clip-mean.adam_decay",
        "local-adam.adam_decay",
        "local-adam.optimizer",
        "local-steps.adam_decay",
        *(f"never-waiting.{name}" for name in ("epochs", "fragments", *of_learners)),
        *(f"streaming.{name}" for name in ("epochs", *of_learners)),
        "streaming.stepsize_decay",
        "amsgrad.delay_rule",
    ]


def test_different_worker_times_of_the_catalog_have_different_values():
    seen = {}
    for name, cls in catalogue(ag.times).items():
        if name in ("from-run", "from-table", "from-rates", "availability"):
            continue
        default = cls(write=0.1) if name == "memory" else cls()
        for model in (default, *vary(default)):
            is_condition = isinstance(model, ag.times.Condition)
            times = ag.times.Conditions(ag.times.Fixed(), (model,)) if is_condition else model
            values = repr([(part.role, part.name, part.values) for part in read_times(times, 4)])
            assert seen.setdefault(values, model) == model
    assert len(seen) > 200


def test_edited_table_of_times_changes_the_record(tmp_path):
    path = tmp_path / "times.csv"
    records = []
    for seconds in (2, 30):
        path.write_text(f"worker,seconds\n0,1\n1,{seconds}\n")
        records.append(read_times(ag.times.FromTable(str(path)), 2))
    assert records[0] != records[1]


@pytest.mark.parametrize(
    ("cls", "data", "options"),
    [
        ("Tridiagonal", 4, {"noise": 0.5, "x0": "normal", "seed": 3, "n_workers": 2}),
        ("Quadratic", [1, 2], {"heterogeneity": 2.0, "noise": 0.5, "seed": 3}),
        ("Softmax", "digits", {"reshuffle": 2, "test": 0.2, "split": "label", "equal": True}),
        ("Perceptron", "digits", {"hidden": [3, 4], "batch": 2, "redraw_x0": True}),
    ],
)
def test_arguments_of_problems(cls, data, options):
    build = getattr(ag.problems, cls)
    default = read_problem(build(data), {})
    given = read_problem(build(data, **options), {})
    for name, value in options.items():
        assert default[name].source == "default"
        assert given[name][:2] == (value, "given")


def test_attribute_set_after_construction():
    problem = ag.problems.Tridiagonal(4, noise=0.5)
    problem.noise = 2.0
    assert read_problem(problem, {})["noise"].value == 2.0


@pytest.mark.slow
def test_marks_and_counts_survive_saving(tmp_path):
    result = run(["sync+heavy-ball:weight_decay=0.5", "buffered"], out=tmp_path / "run")
    method = "sync+heavy-ball:weight_decay=0.5"
    optimizer = find(result, "optimizer", method)
    assert optimizer["momentum"] == (0.9, "default")
    assert optimizer["weight_decay"] == (0.5, "given")
    assert find(result, "run", method) == {"stepsize": (0.1, "given")}
    counts = find(result, "median per run", method)
    assert (counts["steps"][0], counts["jobs"][0]) == (20, 80)
    size = result.trace("", "buffered", 0).recipe.method.size
    assert find(result, "method", "buffered")["size"] == (size, "tuned")
    assert f"Not tuned: momentum=0.9 of {method}." in flatten(result)
    verbose = flatten(ag.report.table_text(result, verbose=True))
    assert f"Not tuned: momentum=0.9 and decoupled=false of {method}." in verbose
    assert "4 workers, noise=0.125." in str(result)
    setup = result.setup()
    assert ag.Comparison.load(tmp_path / "run").setup() == setup
    stored = json.loads(json.dumps(setup.to_dict(), allow_nan=False))
    assert (stored["asgrad_version"], len(stored["protocol"])) == (ag.__version__, 3)
    report = (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    for text in (setup, setup.to_markdown(), setup.to_latex(), report):
        assert "default: momentum=0.9" in flatten(text)


def test_clients_replace_the_defaults_of_a_preset():
    result = run("fedprox", clients="steps=3,stepsize=0.5")
    work = find(result, "work", "fedprox")
    assert work["n"] == (3, "given")
    assert work["proximal"] == (0.1, "default")
    assert work["pseudo_gradient"] == (True, "default")
    assert "Not tuned: mu=0.1 of fedprox." in str(result)


def test_outputs_name_the_scored_model_and_the_missing_feedback(tmp_path):
    run(["sync+top-k:k=5", "d-psgd", "defacto"], out=tmp_path / "run")
    result = ag.Comparison.load(tmp_path / "run")
    for show in (partial(ag.report.table_text, result), result.to_markdown, result.to_latex):
        assert "models: d-psgd. the time" in flatten(show()).lower()
        assert "feedback=false of" in flatten(show(verbose=True))
    assert "methods are scored on the mean" in flatten(result.to_latex())
    assert str(result.setup()).count("scored model: the mean") == 1
    assert not result.scenarios[0].warnings
    assert "on the mean" not in flatten(run("sync").to_latex())


def test_new_components_need_no_code():
    @dataclass(frozen=True)
    class Cautious(ag.methods.Pure):
        care: float = 0.75

    class Steady(ag.times.Times):
        def __init__(self, pace=2.0, offset=0.0):
            self.pace = pace
            self._offset = offset

        def seconds(self, worker, draw, start):
            return self.pace + self._offset

    result = run(Cautious(), Steady(offset=1.0), protocol="grid")
    assert find(result, "times") == {"pace": (2.0, "default"), "offset": (1.0, "given")}
    assert "Worker times: Steady:pace=2.0,offset=1.0." in str(result)
    assert "Not tuned: care=0.75 of Cautious." in str(result)


@pytest.mark.parametrize(
    ("method", "times", "shared", "own"),
    [
        ("pure+accumulation", "exponential", True, False),
        ("pure+accumulation", "fixed+mixture", True, False),
        ("pure+accumulation", "exponential+per-gradient", False, True),
        ("pure+accumulation", "fixed", False, False),
        ("pure", "exponential", False, False),
    ],
)
def test_outputs_say_how_a_job_is_timed(method, times, shared, own):
    result = run(method, times)
    for text in map(flatten, (result, result.to_markdown())):
        assert ("share one draw" in text, "its own draw" in text) == (shared, own)


@pytest.mark.slow
def test_only_the_reported_gossip_settings_warn():
    problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=4)
    tuned = "choco+top-k:share=0.1"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = run([tuned, "choco:share=0.9+top-k:share=0.1", "local-gossip"], problem=problem)
    share = result.trace("", tuned, 0).recipe.method.share
    issued = [str(warning.message) for warning in caught]
    assert issued == result.scenarios[0].warnings
    assert len(issued) == 1 + (share > 0.2)
    for words in (f" choco.share={share}", "graph=ring of choco", "graph=complete of local"):
        assert words in flatten(result)
    assert "share=0.9 may make the models diverge" in flatten(result.to_latex())


@pytest.mark.slow
def test_unstable_acceleration_is_stored():
    with pytest.warns(ag.errors.AsgradWarning, match="increases the consensus error"):
        result = run("detag:rounds=1,acceleration=0.9")
    assert "increases the consensus error" in flatten(result)


def test_subclass_with_its_own_constructor():
    class Cautious(ag.methods.Pure):
        def __init__(self, care=0.75, haste=2):
            self.care = care
            self.haste = haste

    result = run(Cautious(haste=3))
    assert find(result, "method", "Cautious")["haste"] == (3, "given")
    assert "Not tuned: care=0.75 of Cautious." in str(result)


@pytest.mark.parametrize("name", ["pareto", "linear"])
def test_own_times_are_not_described_as_their_built_in_namesake(name):
    class Own(ag.times.Times):
        def __init__(self, scale):
            self.name = name
            self.scale = scale

        def seconds(self, worker, draw, start):
            return self.scale[draw]

    result = run("pure", Own(np.ones(200)))
    assert "worker i" not in f"{result}{result.to_markdown()}".lower()
    assert read_times(Own(np.ones(200)), 4) != read_times(Own(np.full(200, 2.0)), 4)


def test_caption_with_a_worker_that_never_finishes():
    assert "1, 2, 3, inf s by worker" in run("pure", "fixed:1/2/3/inf").to_markdown()


def test_long_list_is_only_in_the_full_record_and_keeps_its_numbers_whole():
    spectrum = [i / 10_000 for i in range(1001, 1100, 2)]
    result = run("pure", problem=ag.problems.Quadratic(spectrum, n_workers=4))
    text = str(result.setup())
    assert "spectrum" not in str(result)
    assert all(str(number) in text for number in spectrum)
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "role", "name"),
    [
        ("random:concurrency=3+koloskova:stale=drop,", "stepsize rule", "concurrency"),
        ("pure+fleet:", "stepsize rule", "threshold"),
        ("pure+mind-the-step:", "stepsize rule", "mean_delay"),
        ("pure+rand-k:k=10,", "encoder", "unbiased"),
        ("page:batch=2,", "method", "large_batch"),
    ],
)
def test_giving_a_derived_default_repeats_the_run(method, role, name):
    result = run(method[:-1], "linear")
    value, source = find(result, role, method[:-1])[name]
    assert source == "default"
    assert run(f"{method}{name}={value}", "linear").lines[0].loss == result.lines[0].loss


def test_sweep_states_shared_values_once():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    times = [f"fixed+outages:downtime={seconds}" for seconds in (3, 4)]
    sweep = ag.sweep(problem, "fixed", "pure+nesterov", vary={"times": times}, steps=4, **QUICK)
    text = flatten(sweep.setup())
    assert text.count("momentum=0.9") == text.count("uptime=100") == 1
    assert "downtime=4): given: downtime=4" in text
    assert "1 s; outages:uptime=100.0 with varied downtime." in sweep.to_markdown()


def test_older_run_gives_what_it_stored():
    result = ag.Comparison.load(RELEASES / "9fcfaaba" / "stored" / "comparison-clients")
    stored = result.setup().to_dict()
    assert (stored["asgrad_version"], stored["complete"]) == ("0.4.0", False)
    line = result.lines[0]
    assert find(result, "run", line.method)["stepsize"][0] == line.stepsize
    assert "defaults may be missing" in flatten(result.setup())


@pytest.mark.slow
def test_subclass_that_calls_the_hook_resumes_with_its_wider_range(tmp_path, monkeypatch):
    class Derived(ag.methods.Rennala):
        def tuning_range(self, n_workers):
            return super().tuning_range(n_workers)

    def compare(**options):
        problem = ag.problems.Tridiagonal(4, n_workers=20, noise=0.1)
        return ag.compare(problem, "linear", Derived(), until_time=20, **QUICK, **options)

    with monkeypatch.context() as patch:  # the range of 0.4.0
        patch.setattr("asgrad.methods.rennala.list_counts", lambda n, largest: [6, 20, 80])
        compare(out=tmp_path / "run")
    resumed = compare(out=tmp_path / "run", resume=True)
    tried = {int(trial.recipe.rpartition("=")[2]) for trial in resumed.tuning.trials}
    assert tried >= {*ag.methods.Rennala().tuning_range(20).values} == {1, 2, 6, 20, 80}
    np.testing.assert_equal(resumed.lines[0].loss, compare().lines[0].loss)
