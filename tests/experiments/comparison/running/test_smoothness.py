"""A run that is resumed on another processor, where L differs in its last digits."""

import shutil
from contextlib import suppress

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad._runs.folder import read_run_json
from asgrad.experiments.comparison import plan_builder
from asgrad.experiments.comparison.replays import executor
from asgrad.experiments.comparison.storage.writer import ComparisonWriter

pytestmark = pytest.mark.usefixtures("no_figures")
METHOD = "sync+local-steps:n=2"  # the labels of its runs hold a multiple of 1/L
OPTIONS = {"until_time": 12, "seeds": 2, "evaluations": 4, "threads": 1, "progress": False}


def make_problem(factor):
    rows = np.random.default_rng(0).normal(size=(30, 3))
    problem = ag.problems.LeastSquares(rows, rows.sum(axis=1), n_workers=2, batch=4)
    vars(problem)["smoothness"] = problem.smoothness * factor
    return problem


def compare(factor, out, **options):
    return ag.compare(make_problem(factor), "fixed", METHOD, out=out, **OPTIONS | options)


def sweep(factor, out, **options):
    options = OPTIONS | {"vary": {"seed": [0]}, "target": 0.1, "out": out} | options
    return ag.sweep(make_problem(factor), "fixed", METHOD, **options).points[0].comparison


@pytest.fixture
def replays(monkeypatch):
    """Has an entry for each replay that this process computes."""
    calls, replay = [], executor.replay
    monkeypatch.setattr(executor, "replay", lambda *a, **k: calls.append(1) or replay(*a, **k))
    return calls


def stop_after(n_pieces, run, monkeypatch):
    """Call `run`, and interrupt it when it saves more than `n_pieces` replays."""
    saved, save = [], ComparisonWriter.save_piece

    def save_or_stop(writer, key, result, method):
        if len(saved) == n_pieces:
            raise SystemExit
        save(writer, key, result, method)
        if not key.method.endswith("/start"):  # the same replay computes it
            saved.append(key)

    with monkeypatch.context() as patch, suppress(SystemExit):
        patch.setattr(ComparisonWriter, "save_piece", save_or_stop)
        run()


def assert_same_tables(first, second):
    for name in ("trials", "tuning", "metrics"):
        (one,), (other,) = (list(each.rglob(f"{name}.parquet")) for each in (first, second))
        tables = pd.read_parquet(one), pd.read_parquet(other)
        pd.testing.assert_frame_equal(*tables, check_exact=True)


@pytest.mark.parametrize("run", [compare, pytest.param(sweep, marks=pytest.mark.slow)])
def test_finished_and_unfinished_runs_compute_nothing_twice(run, tmp_path, monkeypatch, replays):
    smoothness = run(1, tmp_path / "whole").scenarios[0].smoothness
    n_replays = len(replays)
    stop_after(4, lambda: run(1, tmp_path / "cut"), monkeypatch)
    (path,) = tmp_path.rglob("*-unfinished/run.json")
    assert list(read_run_json(path.parent)["smoothness"].values()) == [smoothness]
    for n_left in (n_replays - 4, 0):
        replays.clear()
        resumed = run(1 + 3e-10, tmp_path / "cut", resume=True)
        assert (len(replays), resumed.scenarios[0].smoothness) == (n_left, smoothness)
        assert_same_tables(tmp_path / "cut", tmp_path / "whole")


@pytest.mark.long
def test_point_that_runs_whole_on_ray_keeps_its_runs(tmp_path):
    pytest.importorskip("ray")
    sweep(1, tmp_path / "run")
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    sweep(1 + 1e-12, tmp_path / "copy", resume=True, on="ray")
    assert_same_tables(tmp_path / "copy", tmp_path / "run")


def test_another_smoothness_is_used(tmp_path):
    for factor in (1, 1 + 1e-8):
        options = {"out": tmp_path / "run", "resume": "auto", "stepsizes": [0.1], **OPTIONS}
        resumed = ag.compare(make_problem(factor), "fixed", "sync", **options)
    assert resumed.scenarios[0].smoothness == make_problem(1 + 1e-8).smoothness


@pytest.mark.slow
def test_suite_keeps_its_stepsizes(tmp_path, monkeypatch, replays):
    def run(**options):
        options |= {"scenarios": ["stragglers"], "out": tmp_path, "threads": 1, "progress": False}
        ag.suite("sync", **options)
        (path,) = tmp_path.rglob("trials.parquet")
        return pd.read_parquet(path)

    def perturb(problem, check=plan_builder.checked_problems):
        monkeypatch.setitem(vars(problem), "smoothness", problem.smoothness * (1 + 1e-11))
        return check(problem)

    before = run()
    replays.clear()
    monkeypatch.setattr(plan_builder, "checked_problems", perturb)
    pd.testing.assert_frame_equal(run(resume=True), before, check_exact=True)
    assert not replays
