"""Linear models that evaluate a subsample."""

import warnings

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig
from asgrad._runs.toml import to_toml
from asgrad.experiments.sweeps.config import SweepConfig

SMALL = {"steps": 4, "stepsizes": [0.01], "seeds": 1, "evaluations": 2, "threads": 1}
FEATURES = np.random.default_rng(0).normal(size=(12, 2))
TARGETS = np.sqrt(2.0 ** np.arange(12))  # the bits of the initial loss tell the evaluated rows


def make_problem(n_rows, cls=ag.problems.LeastSquares):
    return cls(FEATURES, TARGETS, n_workers=2, split="contiguous", evaluation_rows=n_rows)


def test_metrics_are_those_of_a_subsample_and_the_models_stay():
    problem = make_problem(4)
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual("linear"), steps=6)
    result = ag.replay(run.trace, problem, 0.1)
    assert_array_equal(result.models, ag.replay(run.trace, make_problem(None), 0.1).models)
    rows = np.flatnonzero(round(8 * result.loss[0, 0]) >> np.arange(12) & 1)
    assert (rows // 6).tolist() == [0, 0, 1, 1]
    residuals = FEATURES[rows] @ run.model - TARGETS[rows]
    assert_allclose([result.loss[-1, 0], run.loss[-1]], np.mean(residuals**2) / 2)
    assert_allclose(result.gradient_norm[-1, 0], np.linalg.norm(residuals @ FEATURES[rows] / 4))
    assert_allclose(problem.loss(problem.x0), np.mean(TARGETS**2) / 2)


def test_subsample_follows_an_edit():
    problem, trace = make_problem(4), ag.simulate("pure", "linear", n_workers=2, steps=1)
    before = ag.replay(trace, problem, 0.1).loss[0, 0]
    problem.targets *= 2
    assert_allclose(ag.replay(trace, problem, 0.1).loss[0, 0], 4 * before)


@pytest.mark.filterwarnings("ignore:certify. the bounds are heuristics")  # for least squares
def test_certificate_uses_all_samples():
    trace = ag.simulate("pure", "linear", n_workers=2, steps=8)
    sampled, full = (str(ag.theory.certify(trace, make_problem(n), 0.001)) for n in (4, None))
    assert sampled == full


@pytest.mark.parametrize(("old", "new"), [(None, 4), (4, None), (4, 6)])
def test_resuming_rejects_another_limit(tmp_path, error_line, old, new):
    options = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path / "run")}
    ag.train(make_problem(old), "pure", 0.1, steps=2, **options)
    problem = make_problem(new)
    text = error_line(lambda: ag.train(problem, "pure", 0.1, steps=4, resume=True, **options))
    assert f"evaluation_rows = {old}" in text


@pytest.mark.parametrize(
    ("n_rows", "goal", "warns"),
    [(4, {}, True), (12, {}, False), (4, {"metric": "loss"}, False), (4, {"target": 0.1}, False)],
)
def test_warning_of_the_floor(n_rows, goal, warns):
    with warnings.catch_warnings(record=True, action="always") as caught:
        ag.compare(make_problem(n_rows), "linear", ["sync"], **SMALL, **goal)
    assert any("sampling error" in str(item.message) for item in caught) == warns


def test_subclass_rejects_the_option(error_line):
    class Mine(ag.problems.LeastSquares):
        pass

    assert "needs a built-in class" in error_line(lambda: make_problem(4, Mine))


@pytest.mark.parametrize(
    ("file", "options", "n_rows"),
    [
        ({}, {}, None),
        ({}, {"evaluation_rows": 10_000}, 10_000),
        ({"evaluation_rows": 10_000}, {}, 10_000),
        ({"evaluation_rows": 500}, {"evaluation_rows": 0}, 0),
        ({"evaluation_rows": 10_000, "format_version": 8}, {}, None),
        ({"evaluation_rows": 10_000, "format_version": 15, "linear_subsample": True}, {}, 10_000),
        ({"evaluation_rows": 500, "format_version": 8}, {}, 500),
    ],
)
def test_only_an_explicit_value_applies(tmp_path, file, options, n_rows):
    path = tmp_path / "config.toml"
    path.write_text(to_toml(file))
    config = ProblemConfig.read(path, options)
    points = SweepConfig.read(path, options, {"workers": [2, 3]}).point_configs()
    path.write_text(to_toml({"format_version": 16} | config.model_dump()))
    for each in (config, ProblemConfig.read(path, {}), points[2,][0]):
        assert each.evaluation_rows == n_rows


def test_flag_of_a_mixed_sweep_limits_every_model():
    vary = {"problem": ["softmax", "perceptron"]}
    points = SweepConfig.read(None, {"evaluation_rows": 90}, vary).point_configs()
    assert [config.evaluation_rows for config, _ in points.values()] == [90, 90]


def test_flag_reaches_the_problem():
    assert ProblemConfig.read(None, {"evaluation_rows": 50}).build_problem()._row_limit == (50, 0)
