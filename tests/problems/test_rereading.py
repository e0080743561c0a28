"""Tests that stored runs keep the reading of their tables when the readers' rules change."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad._base.files import read_table
from asgrad._base.tables import rows, summaries
from asgrad._base.tables.rows import apply_skipped
from asgrad._runs.folder import METRICS_FILE
from asgrad.engine.replay import prepare
from asgrad.errors import AsgradWarning
from asgrad.problems import LeastSquares, load
from asgrad.problems.datasets import column_roles, holdout
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.rereading import describe_for_trace, match_fingerprint
from asgrad.times import FromTable
from compat.command_line import command

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]

ROWS = np.arange(30)
FRAME = pd.DataFrame({"obs": ROWS + 1, "x": np.sin(ROWS).round(3), "height": ROWS + 150})
FRAME["y"] = np.cos(ROWS).round(3)
FEATURES = ("x", "height", "(intercept)")
STORED_FEATURES = ("obs", *FEATURES)


def make_problem(source=FRAME):
    return LeastSquares(load(source, label="y"), n_workers=2, test=0.2)


def make_stored(make=make_problem):
    """Return the problem that `make` gave in a release that kept row counters."""
    with patch.object(column_roles, "counts_rows", return_value=False):
        return make()


def trace_of(problem):
    trace = ag.simulate("pure", "linear", n_workers=2, steps=10)
    return replace(trace, header=replace(trace.header, readings=describe_for_trace([problem])))


class Doubled(LeastSquares):
    def __init__(self, factor):
        super().__init__(FRAME, label="y", n_workers=2, test=0.2)
        self.factor = factor


@pytest.mark.parametrize("make", [make_problem, lambda: Doubled(2)])
def test_fingerprint_selects_the_reading_of_its_run(make):
    problem, saved = make(), fingerprint(make_stored(make))
    assert problem.preprocessing.feature_names == FEATURES
    with pytest.warns(AsgradWarning, match="the stored run read its data differently"):
        match_fingerprint(problem, saved)
    assert problem.preprocessing.feature_names == STORED_FEATURES
    assert fingerprint(problem)["data"] == saved["data"]


@pytest.mark.parametrize("seed", [0, 3])
def test_trace_selects_the_reading_of_its_run(seed):
    trace = trace_of(stored := make_stored())
    expected = ag.replay(trace, stored.redraw(seed), 0.1).models
    problem = make_problem().redraw(seed)
    with pytest.warns(AsgradWarning, match="read its data differently"):
        np.testing.assert_array_equal(ag.replay(trace, problem, 0.1).models, expected)


@pytest.mark.slow
def test_network_is_built_again():
    networks = pytest.importorskip("asgrad.problems.networks")
    frame = FRAME.assign(y=ROWS % 3)
    saved = fingerprint(make_stored(lambda: networks.mlp(frame, 2, label="y", batch=4)))
    problem = networks.mlp(frame, 2, label="y", batch=4)
    assert difference(saved, fingerprint(problem))
    match_fingerprint(problem, saved)
    assert not difference(saved, fingerprint(problem))


def test_problem_that_cannot_be_read_again_is_left_alone():
    modified = make_problem()
    modified.targets = 2 * modified.targets
    for problem in (modified, pickle.loads(pickle.dumps(make_problem()))):
        with pytest.warns(AsgradWarning, match="cannot be applied to this problem"):
            ag.replay(trace_of(make_stored()), problem, 0.1)
        assert problem.preprocessing.feature_names == FEATURES


def test_earlier_preparation_is_rejected(error_line):
    problem = make_problem()
    prepared = prepare(trace := trace_of(problem), problem)
    ag.replay(trace_of(make_stored()), problem, 0.1)
    assert "call it again" in error_line(lambda: ag.replay(trace, problem, 0.1, prepared=prepared))


@pytest.fixture
def files(tmp_path):
    """The paths of a data table and a table of times, each with a summary and a note."""
    sums = ",".join(f"{value:.3f}" for value in FRAME.sum()[1:])
    (tmp_path / "t.csv").write_text(f"{FRAME.to_csv(index=False)}Total,{sums}\n\nBy hand,,,n/a\n")
    (tmp_path / "w.csv").write_text("worker,seconds\n,ms\na,100\nb,350\nb,250\nTotal,700\n")
    return tmp_path / "t.csv", str(tmp_path / "w.csv")


def change_rules(monkeypatch):
    """Imitate a later release that keeps counters and summaries, and takes units for jobs."""
    monkeypatch.setattr(column_roles, "counts_rows", lambda *_, **__: False)
    monkeypatch.setattr(summaries._Table, "check_rows", lambda _: ({}, {}))
    monkeypatch.setattr(rows, "find_rows", lambda grid, *_: apply_skipped(grid, {"skipped": []}))


def test_training_run_keeps_its_decisions(files, tmp_path, monkeypatch):
    def make():
        return LeastSquares(files[0], label="y", n_workers=2, test=files[0])

    def train(steps, **options):
        return ag.train(make(), "pure", 0.1, workers=ag.Virtual(files[1]), steps=steps, **options)

    whole = train(20)
    whole.trace.save(tmp_path / "trace")
    train(10, checkpoints=ag.Checkpoints(tmp_path / "c"))
    change_rules(monkeypatch)
    assert (make().dim, make().targets.size) == (5, 31)  # a feature marks the total as far
    resumed = train(20, checkpoints=ag.Checkpoints(tmp_path / "c"), resume=True)
    np.testing.assert_array_equal(resumed.model, whole.model)
    np.testing.assert_array_equal(resumed.trace.step_times, whole.trace.step_times)
    assert resumed.test_loss[-1] == whole.test_loss[-1]
    replayed = ag.replay(ag.Trace.load(tmp_path / "trace"), make(), 0.1)
    np.testing.assert_array_equal(replayed.models[:, 0], whole.model)
    other = make_problem(FRAME[:20])
    ag.replay(whole.trace, other, 0.1)
    assert other.dim == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "options"), [(ag.compare, {}), (ag.sweep, {"vary": {"steps": [20]}})]
)
def test_comparison_keeps_its_decisions(files, tmp_path, monkeypatch, run, options):
    options = (options or {"steps": 20}) | {"seeds": 1, "protocol": "grid", "stepsizes": [0.1]}
    options |= {"out": tmp_path / "run", "progress": False}
    run(make_problem(files[0]), FromTable(files[1]), ["sync"], **options)
    change_rules(monkeypatch)
    problem = make_problem(files[0])
    assert run(problem, files[1], ["sync", "pure"], resume=True, **options).complete
    assert problem.preprocessing.feature_names == FEATURES


FLAGS = FRAME[["x", "y"]].assign(lift=ROWS % 3 == 0)
NUMBERED = FLAGS[20:].astype({"lift": int})


def get_lift(problem, features=None):
    features = problem.test_features if features is None else features
    return features.toarray()[:, problem.preprocessing.feature_names.index("lift=true")].tolist()


@pytest.mark.parametrize("test", [NUMBERED, load(NUMBERED, label="y")], ids=["frame", "dataset"])
def test_test_table_may_write_numbers_for_booleans(test):
    problem = LeastSquares(FLAGS[:20], label="y", test=test, n_workers=2)
    assert get_lift(problem) == NUMBERED.lift.tolist()
    assert get_lift(problem, problem.preprocessing.transform(NUMBERED)) == NUMBERED.lift.tolist()


@pytest.mark.parametrize("is_old", [True, False])
def test_stored_run_keeps_its_reading_of_booleans(tmp_path, monkeypatch, is_old):
    monkeypatch.chdir(tmp_path)
    FLAGS[:20].to_csv("old.csv", index=False)
    NUMBERED.to_csv("new.csv", index=False)
    options = "--label y --test new.csv --on virtual --workers 2 --split iid --batch-size 2"
    with monkeypatch.context() as context:
        if is_old:  # as up to version 0.15.0
            context.setattr(holdout, "_match_booleans", lambda table, fitted: table)
        command(f"train --data old.csv {options} --steps 10 --out a")
    command("train a/config.toml --steps 20 --out b")
    command("train --resume a --steps 20")
    for run in map(Path, "ab"):  # the new run b reads the table by the current rules
        problem = LeastSquares("old.csv", label="y", test="new.csv", n_workers=2)
        features = problem.test_features.toarray()
        match_fingerprint(problem, json.loads((run / "run.json").read_text())["problem"])
        if is_old and run.name == "a":
            features[:, 1:3] = 1 / 2  # 1 and 0 are unknown categories
        assert np.array_equal(problem.test_features.toarray(), features)
        errors = features @ load_file(run / "model.safetensors")["model"] - NUMBERED.y
        found = read_table(run / METRICS_FILE)["test_loss"][-1]
        assert found == pytest.approx(np.mean(errors**2) / 2)
