"""Federated runs of 0.3.0 keep their arithmetic. `federated_runs` recorded the expected values."""

import json
import shutil

import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from compat.federated_runs import FOLDER, RECIPES, compare, make_problem, train

pytestmark = [pytest.mark.compat, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]


@pytest.fixture
def expected(name, tmp_path, monkeypatch):
    shutil.copytree(FOLDER / name, tmp_path / name)
    monkeypatch.chdir(tmp_path)
    return json.loads((FOLDER / "federated.json").read_text("utf-8"))[name]


@pytest.mark.parametrize("name", RECIPES)
def test_training_resumes_twice_and_replays(name, expected):
    for steps in (30, 40):
        run = train(name, steps, checkpoints=ag.Checkpoints(f"{name}/checkpoints"), resume=True)
    assert_allclose(run.model, expected, rtol=1e-9)
    for folder in (f"{name}/trace", run.trace.save("resumed")):
        replayed = ag.replay(ag.Trace.load(folder), make_problem(name), 0.1)
        assert_allclose(replayed.models[:, 0], expected, rtol=1e-9)


@pytest.mark.parametrize("name", ["queue", "state"])
def test_new_run_is_corrected(name, expected):
    assert abs(train(name, 40).model - expected).max() > 1e-3


@pytest.mark.parametrize("name", ["comparison", "sweep"])
def test_comparison_resumes_twice(name, expected):
    compare(name, [0.2], out=name, resume=True)
    losses = compare(name, [0.3], out=name, resume=True)
    for method, values in expected.items():
        assert_allclose(losses[method], values, rtol=1e-9)
