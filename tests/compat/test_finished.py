"""Repeating and extending finished comparisons, sweeps, papers and suites.

An outdated run, which today's code would compute differently, returns its stored result and cannot
be extended. The field `outdated` of the manifest says which runs these are.
"""

import json
from pathlib import Path

import pandas as pd
import pytest

import asgrad as ag
from asgrad._base.migrations import comparisons
from asgrad.errors import AsgradWarning
from compat.command_line import command, get_error, get_messages, run
from compat.own_classes import SCORES
from compat.problems import make_problem
from compat.samples import for_each
from compat.stored_files import (
    assert_same,
    assert_same_results,
    read_json,
    read_table,
    read_toml,
    unchanged,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.usefixtures("no_figures"),
    pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning"),
]

COMMANDS = {"comparison": "compare", "sweep": "sweep"}
LANE = ["panel", "method", "stepsize", "seed"]


def is_outdated(sample):
    return sample.entry["outdated"]


def has_config(sample):
    return (sample.original / "config.toml").exists()


def is_outdated_command(sample):
    return is_outdated(sample) and has_config(sample)


def is_current_command(sample):
    return not is_outdated(sample) and has_config(sample)


def compare(entry, **changes):
    """Repeat the Python call that `entry` describes."""
    options = {"methods": entry["methods"], **entry["options"], **changes}
    if "score" in entry:
        options.setdefault("metric", SCORES[entry["score"]])
        options.setdefault("ignore_changes", True)  # its release stored no digest of the score
    problem = options.pop("problem", None) or make_problem(**entry["problem"])
    return ag.compare(problem, "linear", options.pop("methods"), **options)


def list_changes(name):
    """Return the options that add something to the run in `name`, or change it."""
    config = read_toml(f"{name}/config.toml")
    metric = "loss" if config.get("problem") == "tridiagonal" else "accuracy"
    changes = ["--methods rennala", "--seeds 40", "--stepsizes 0.0123", f"--metric {metric}"]
    return changes + [f"--vary {axis}=5" for axis in config.get("vary", ())]


@for_each(*COMMANDS, where=is_outdated_command)
def test_repeated_command_gives_the_stored_result(name, entry):
    with unchanged("."):
        output, messages = run(f"{COMMANDS[entry['kind']]} --resume {name} --json")
    assert "stored result" in " ".join(messages.split())
    shown, repeated = json.loads(command(f"show {name} --json")), json.loads(output)
    shared = shown.keys() & repeated.keys()
    assert len(shared) > 2
    assert {key: repeated[key] for key in shared} == {key: shown[key] for key in shared}


@for_each(*COMMANDS, where=is_outdated_command)
def test_outdated_run_cannot_be_extended(name, entry):
    verb = COMMANDS[entry["kind"]]
    for change in list_changes(name):
        with unchanged("."):
            error = get_error(f"{verb} --resume {name} {change}")
        assert "cannot extend" in error, change
        assert f"asgrad {verb} {name}/config.toml --out " in error, change
    with unchanged("."):  # no run can change its problem from the command line
        assert "remove --workers" in get_error(f"{verb} --resume {name} --workers 7")
        assert "cannot both be set" in get_error(f"{verb} --resume {name} --overwrite")


def has_given_target(sample):
    return has_config(sample) and "target" in read_toml(sample.original / "config.toml")


@for_each("comparison", where=has_given_target)
def test_further_correction_returns_a_run_only_for_its_own_target(name, monkeypatch):
    row = comparisons._Correction("the search", lambda run: True, changes_replays=False)
    monkeypatch.setattr(comparisons, "_CORRECTIONS", (*comparisons._CORRECTIONS, row))
    (target,) = ag.Comparison.load(name).scenarios[0].targets
    with unchanged("."):
        assert "the search" in get_messages(f"compare --resume {name} --target {target}")
        assert "values of target" in get_error(f"compare --resume {name} --target auto")


@for_each("comparison", having="options", where=is_outdated)
def test_repeated_call_gives_the_stored_result(name, entry):
    stored = read_table(f"{name}/metrics.parquet")["loss"]
    for changes in ({}, {"protocol": read_json(f"{name}/run.json")["asked"]["protocol"]}):
        with unchanged("."), pytest.warns(AsgradWarning, match="stored result"):
            comparison = compare(entry, out=name, resume=True, **changes)
        assert_same(comparison.to_frame()["loss"].tolist(), stored, "the loss")


@for_each("comparison", having="options", where=is_outdated)
@pytest.mark.parametrize("change", ["methods", "seeds", "stepsizes", "metric", "problem"])
def test_outdated_run_cannot_be_extended_from_python(name, entry, change, error_line):
    values = {
        "methods": [*entry["methods"], "ace"],
        "seeds": 3,
        "stepsizes": [0.0123],
        "metric": "accuracy" if "score" not in entry else "loss",
        "problem": make_problem(**entry["problem"] | {"batch": 5}),
    }
    with unchanged("."):
        error = error_line(
            lambda: compare(entry, out=name, resume=True, **{change: values[change]})
        )
    assert "cannot extend" in error
    assert "config.toml" not in error


@for_each("comparison", where=lambda sample: sample[:2] == ("cab5d88", "comparison-python"))
def test_run_without_a_fingerprint_is_not_returned_for_another_problem(name, error_line):
    other = ag.problems.Tridiagonal(4, n_workers=3)
    with unchanged("."):
        text = error_line(
            lambda: ag.compare(other, "linear", "sync", until_time=30, out=name, resume=True)
        )
    assert "stores no fingerprint" in text


@for_each("comparison", where=lambda sample: sample[:2] == ("a0d78a18", "comparison-python"))
@pytest.mark.parametrize("given", [[], ["pure+sign:feedback=false"]])
def test_compressor_without_feedback_keeps_its_label_and_its_models(name, entry, given):
    comparison, problem = ag.Comparison.load(name, methods=given), make_problem(**entry["problem"])
    assert "which ran with feedback=false" in " ".join(str(comparison).split())
    trace = comparison.trace("", "pure+sign", 0)
    assert trace.header.recipe == "pure+sign:feedback=false"
    run = comparison.runs("", "pure+sign")[0]
    assert_same(
        ag.replay(trace, problem, run.stepsizes).loss[-1], run.loss[-1], "the loss", rtol=1e-9
    )
    # It replays each run, and raises if the loss is not the stored one.
    values = comparison.evaluate(problem, lambda labels, predictions: len(labels))
    assert values["pure+sign"] == [569, 569]


@for_each("paper", where=is_outdated)
def test_repeated_paper_gives_the_stored_result(name):
    line = read_toml(f"{name}/settings.toml")["command"].removeprefix("asgrad ")
    with unchanged("."):  # a run this small may not reproduce its paper
        assert "stored result" in get_messages(f"{line} --out {name}", codes=(0, 1))


@for_each(*COMMANDS, where=is_current_command)
def test_current_run_keeps_its_results_when_repeated(sample, name, entry):
    assert "stored result" not in get_messages(f"{COMMANDS[entry['kind']]} --resume {name}")
    assert_same_results(name, sample.original)


def read_curves(folder):
    """Return the losses in all comparisons below `folder`, by point, lane and evaluation."""
    paths = Path(folder).rglob("metrics.parquet")
    tables = {str(path.parent.relative_to(folder)): pd.read_parquet(path) for path in paths}
    curves = {key: table.set_index([*LANE, "evaluation"])["loss"] for key, table in tables.items()}
    return pd.concat(curves, names=["point"])


def assert_extends(folder, original, method):
    """Assert that `folder` has the curves of `original`, and those of the added `method`."""
    before, after = read_curves(original), read_curves(folder)
    assert method in after.index.unique("method").difference(before.index.unique("method"))
    assert_same(after[before.index], before, "the stored curves")


@for_each(*COMMANDS, where=is_current_command)
def test_current_run_extends(sample, name, entry):
    is_sweep = entry["kind"] == "sweep"
    point = "--vary workers=4" if is_sweep else ""
    command(f"{COMMANDS[entry['kind']]} --resume {name} --methods ace {point}")
    assert_extends(name, sample.original, "ace")
    assert Path(name, "points/workers=4/comparison/results.parquet").exists() == is_sweep


@for_each("comparison", having="options", where=lambda sample: not is_outdated(sample))
def test_current_run_extends_from_python(sample, name, entry):
    compare(entry, methods=[*entry["methods"], "ace"], out=name, resume=True)
    assert_extends(name, sample.original, "ace")


@for_each("comparison", where=lambda sample: sample.name == "comparison-torch")
def test_pytorch_run_extends_although_its_stepsizes_were_batched(sample, name):
    pytest.importorskip("torch")
    from compat.own_modules import make_normalized_problem

    problem = make_normalized_problem(n_workers=2, batch=8)
    options = {"stepsizes": [0.01, 0.03, 0.1, 0.3], "until_time": 12, "evaluations": 4, "seeds": 2}
    ag.compare(problem, "linear", ["sync", "pure", "ace"], **options, out=name, resume=True)
    assert_extends(name, sample.original, "ace")
    ag.compare(problem, "linear", ["sync", "pure", "ace"], **options, out="fresh")
    assert_same_results(name, "fresh")


@for_each("suite", where=is_outdated)
def test_outdated_run_of_a_suite_is_never_ranked(name, entry, error_line):
    asked, (saved,) = {"version": 2} | entry["asked"], Path(name).iterdir()
    with unchanged("."):
        assert "was removed" in error_line(lambda: ag.suite(**asked, out=name, resume=True))
    if "version" not in entry["asked"]:
        with unchanged(saved):
            result = ag.suite(**entry["asked"], out=name, resume=True, progress=False)
        (path,) = Path(name, "v3-default").rglob("results.parquet")
        (outcome,), (times,) = ag.Comparison.load(path.parent).outcomes(), result.new.values()
        assert times[path.parents[1].name] == pytest.approx(outcome.times, rel=1e-5)


@for_each("comparison", where=lambda sample: sample.name == "comparison-warm-up")
def test_given_length_that_a_label_omitted_is_told_from_the_default(name):
    resume = f"compare --resume {name} --methods pure+warm-up"
    assert "stored result" in get_messages(f"{resume}:length=1000")
    assert "lacks the method pure+warm-up" in get_error(resume)


@for_each("comparison", "sweep", where=lambda sample: sample.name.endswith("-diloco"))
def test_stored_diloco_keeps_its_ten_steps(name, entry):
    added = "--seeds 3" if entry["kind"] == "comparison" else "--vary workers=4"
    command(f"{COMMANDS[entry['kind']]} --resume {name} {added}")
    paths = list(Path(name).rglob("diloco-seed*/jobs.parquet"))
    assert len(paths) >= 3
    assert {work for path in paths for work in read_table(path)["work"]} == {10}
