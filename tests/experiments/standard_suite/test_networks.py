"""The network suite: its definition, its stored table, Adam, and its errors."""

import csv
import hashlib
import json
import re
import statistics
from dataclasses import astuple, replace
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._run_kinds import load_run
from asgrad.experiments.standard_suite import definition, tuning
from asgrad.problems.datasets import download, loading
from compat.command_line import command
from experiments.standard_suite.test_suite import Fussy, assert_stored, flatten

SUITE = definition.Definition.load(3, "networks")
PLATFORM = "znver5, numpy 2.4.6, scipy 1.17.1, numba 0.68.1"  # of the stored table
needs_images = pytest.mark.skipif(
    not download.FASHION_MNIST_FOLDER.is_dir(), reason="needs Debian's dataset-fashion-mnist"
)


@pytest.fixture
def no_images(monkeypatch):
    def fail():
        raise ag.AsgradError("data: could not download the images.")

    definition.load_images.cache_clear()
    monkeypatch.setattr(loading, "fetch_fashion_mnist", fail)


def read_rows():
    rows = csv.DictReader(SUITE.get_path(False).read_text("utf-8").splitlines())
    return {(row["method"], row["scenario"]): row for row in rows}


@pytest.mark.parametrize(("version", "digest"), [(3, "5549b66772512e1d")])
def test_version_never_changes(version, digest):
    text = json.dumps(astuple(definition.Definition.load(version, "networks")))
    assert hashlib.sha256(text.encode()).hexdigest()[:16] == digest


def test_stored_ranking_needs_no_data(no_images):
    result, rows = ag.suite(problems="networks"), read_rows()
    times = {key: list(map(float, row["times"].split())) for key, row in rows.items()}
    assert {len(each) for each in times.values()} == {24}
    medians = np.array(
        [[statistics.median(times[m, s]) for s in SUITE.scenarios] for m in SUITE.methods]
    )
    scores = map(statistics.geometric_mean, np.minimum(medians / medians.min(axis=0), 4))
    assert result.scores() == pytest.approx(dict(zip(SUITE.methods, scores, strict=True)))
    assert "Network suite, version 3: 11 scenarios, default tuning, averaged" in str(result)
    for (method, scenario), row in rows.items():
        assert ("+adam" in row["recipe"]) == SUITE.scenarios[scenario].get("adam", False)
        assert result.settings[method, scenario][:2] == (row["recipe"], float(row["stepsize"]))


def test_missing_data_is_one_error_before_any_run(no_images, monkeypatch, tmp_path, error_line):
    monkeypatch.delattr(tuning, "simulate_traces")
    message = error_line(lambda: ag.suite("pure", problems="networks", out=tmp_path / "runs"))
    assert message == "data: could not download the images."
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("scenario", ["outages", "stragglers-large-batch"])
def test_precise_shows_the_call_for_one_scenario(scenario, monkeypatch, error_line):
    message = error_line(lambda: ag.suite(problems="networks", scenarios=scenario, precise=True))
    monkeypatch.setattr(definition, "load_images", lambda: ag.problems.load("digits"))
    monkeypatch.setattr(ag, "compare", dict)
    arguments = eval(re.search(r"ag\.compare\(.*\)", message)[0])
    assert all(("+adam" in m) == (scenario != "outages") for m in arguments["methods"])
    assert arguments["precise"] is arguments["average"] is True
    assert arguments["target"] == SUITE.scenarios[scenario]["target"]


@pytest.mark.slow
def test_recipe_gets_adam_unless_it_has_an_optimizer(monkeypatch, tmp_path, no_warnings):
    entry = SUITE.scenarios["outages-adam"] | {"target": 1.5, "budget": 30}
    quick = replace(SUITE, scenarios={"outages-adam": entry})
    monkeypatch.setattr(definition, "load_images", lambda: ag.problems.load("digits"))
    monkeypatch.setattr(definition.Definition, "load", lambda *_: quick)
    methods = ["sync", "sync+nesterov"]
    result = ag.suite(methods, problems="networks", out=tmp_path, progress=False)
    plain, own = (result.settings[m, "outages-adam"].recipe for m in result.new)
    assert ("+adam" in plain, own) == (True, "sync+nesterov")
    assert (
        result.remarks["sync (yours)"][0]
        == "In the scenarios with Adam, it gets Adam, as the baselines do."
    )
    assert len(result.remarks["sync (yours)"]) == 1  # nothing else differs from the baselines
    assert r"\label{tab:suite-networks}" in result.to_latex()
    for text in (flatten(result), result.to_latex()):
        assert "because it keeps its own optimizer: nesterov." in text
    assert len(list(tmp_path.glob("networks-v3-default/outages-adam/*/run.json"))) == 2
    with pytest.raises(ag.AsgradError, match=r"contains 2; choose one, such as .*networks-v3"):
        load_run(tmp_path)


@needs_images
@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    ["equal", *(pytest.param(s, marks=pytest.mark.long) for s in ("outages", "outages-adam"))],
)
def test_rewritten_pure_gets_the_stored_times(scenario, no_warnings):
    result = ag.suite([Fussy()], problems="networks", scenarios=scenario, progress=False)
    assert_stored(result.new["Fussy"][scenario], result.stored["pure"][scenario].tolist(), PLATFORM)


@needs_images
@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["equal", "outages", "loose-labels-adam", "steady-labels", "stragglers-large-batch"]
)
def test_target_and_budget_follow_their_rules(name, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3])
    from bench.suite_targets import compute_budget, compute_target

    entry = SUITE.scenarios[name]
    assert compute_target(entry)[0] == pytest.approx(entry["target"], rel=0.02)
    assert compute_budget(entry) == entry["budget"]


@pytest.mark.slow
def test_command_keeps_the_files_of_the_other_suite(tmp_path, monkeypatch, no_images):
    monkeypatch.chdir(tmp_path)
    summary = json.loads(command("suite --problems networks --json"))
    assert (summary["problems"], len(summary["settings"])) == ("networks", 121)
    assert {path.stem for path in Path("runs/suite").iterdir()} == {"suite-networks"}
