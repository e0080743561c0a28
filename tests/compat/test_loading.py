"""Stored comparisons, sweeps and training runs load with every value in their files."""

from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad.training.stored_run import StoredTraining
from compat.own_classes import SCORES
from compat.problems import make_problem
from compat.samples import for_each
from compat.stored_files import (
    assert_comparison_complete,
    assert_same,
    assert_trace_complete,
    read_json,
    read_model,
    read_table,
    setup_rows,
)

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.usefixtures("changes_no_file")]


@for_each("trace", "profile")
def test_trace_loads(name):
    assert_trace_complete(name)


@for_each("training", "flower", "served")
def test_trace_of_a_run_loads(name):
    assert_trace_complete(f"{name}/trace")


@for_each("training", "unrecorded training")
def test_training_loads(name):
    run = StoredTraining.load(name)
    assert_same(run.model, read_model(name), "the model")
    for column, values in read_table(f"{name}/metrics.parquet").items():
        assert_same(run.metrics[column], values, f"metrics.{column}")


@for_each("checkpoints")
def test_checkpoint_loads(name):
    stored = load_file(max(Path(name).glob("step-*")) / "state.safetensors")["models"][-1]
    assert_same(ag.Checkpoints(name).model, stored.reshape(-1), "the model")


@for_each("comparison", "paper")
def test_comparison_loads(name, entry):
    scores = {entry["metric"]: entry["score"]} if "score" in entry else {}
    assert_comparison_complete(name, **scores)


@for_each("sweep")
def test_sweep_loads(name):
    stored, frame = pd.read_csv(f"{name}/results.csv"), ag.Sweep.load(name).to_frame()
    (axis,) = read_json(f"{name}/run.json")["vary"]
    for column in (axis, "method", "stepsize", "seed", "loss", "gradient_norm"):
        assert_same(frame[column].tolist(), stored[column].tolist(), column, rtol=1e-9)
    folders = list(Path(name).glob("points/*/comparison"))
    assert len(folders) == stored[axis].nunique()
    for folder in folders:
        assert_comparison_complete(folder)


@for_each("suite")
def test_run_of_a_suite_loads_as_a_comparison(name):
    (path,) = Path(name).rglob("results.parquet")
    assert_comparison_complete(path.parent)


@for_each("comparison", having="tuned")
def test_comparison_keeps_its_tuned_recipes(name, entry):
    comparison = ag.Comparison.load(name)
    for scenario, method, recipe in entry["tuned"]:
        assert comparison.tuning.find(scenario, method).recipe == recipe
        assert comparison.trace(scenario, method, 0).header.recipe == recipe


@for_each("comparison", having="warnings")
def test_comparison_keeps_its_warnings(name, entry):
    assert set(entry["warnings"]) <= set(ag.Comparison.load(name).scenarios[0].warnings)


@for_each("comparison", having="unmet")
def test_comparison_keeps_its_unmet_assumptions(name, entry):
    (theory,) = ag.Comparison.load(name).theory_inputs.values()
    assert_same(theory.difficulty.constants.unmet, entry["unmet"], "the unmet assumptions")


@for_each("comparison", having="setup")
def test_comparison_keeps_its_setup(sample):
    expected = read_json(sample.original.with_name(sample.entry["setup"]))["setup"]
    actual = ag.Comparison.load(sample.name).setup().to_dict()
    assert actual["asgrad_version"] == expected["asgrad_version"]
    assert setup_rows(expected) <= setup_rows(actual)


@for_each("comparison", having="final")
def test_comparison_evaluates_to_its_stored_score(name, entry):
    problem, score = make_problem(**entry["problem"]), SCORES[entry["score"]]
    scores = ag.Comparison.load(name).evaluate(problem, score)
    assert_same(list(scores.values()), entry["final"], "the final score", rtol=1e-9)
