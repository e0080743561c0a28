"""Seeds scale a table by their own training rows, but stored runs of 0.12.0 keep their rules."""

import warnings
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from typer.testing import CliRunner

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig
from asgrad._runs.toml import read_toml
from asgrad.cli.app import app
from asgrad.problems.rereading import match_sampling

RNG = np.random.default_rng(0)
FRAME = pd.DataFrame({"dose": RNG.lognormal(size=60), "y": RNG.normal(size=60)})
FRAME["kind"] = [f"rare{i}" if i < 12 else "ab"[i % 2] for i in range(60)]
FRAME.loc[::7, "dose"] = np.nan
OLD = "began before version 0.13.0"
SMALL = {"steps": 6, "stepsizes": [0.05], "evaluations": 2, "threads": 1, "metric": "loss"}

pytestmark = pytest.mark.usefixtures("no_figures")


def make_table(frame=FRAME):
    return ag.problems.LeastSquares(frame, label="y", test=0.3, n_workers=2)


def make_subsampled():
    """Return a problem with an accuracy of 90%, and of 50% on the pooled subsample."""
    owners = np.arange(100) >= 90
    return ag.problems.Logistic(
        np.ones((100, 1)), owners, split=owners, evaluation_rows=10, x0=[-9]
    )


def as_released(problem):
    match_sampling(problem, False)
    return problem


def from_release(trace):
    return replace(trace, header=replace(trace.header, versions={"asgrad": "0.12.0"}))


@pytest.mark.usefixtures("no_warnings")
@pytest.mark.parametrize("seed", [1, 2])
def test_seed_keeps_the_features_and_scales_by_its_own_rows(seed):
    problem = make_table()
    drawn = problem.redraw(seed)
    assert drawn.preprocessing.feature_names == problem.preprocessing.feature_names
    training, test = (FRAME.set_index("y").loc[y] for y in (drawn.targets, drawn.test_targets))
    doses = training.dose.fillna(median := training.dose.median())
    for rows, features in (training, drawn.features), (test, drawn.test_features):
        expected = (rows.dose.fillna(median) - doses.mean()) / doses.std(ddof=0)
        assert_allclose(features[:, 0].toarray().ravel(), expected)
        assert_allclose(drawn.preprocessing.transform(rows).toarray(), features.toarray())


@pytest.mark.parametrize("other", [0.0, np.nan])
def test_column_that_varies_only_in_the_test_rows_is_zero(other):
    first = make_table()
    is_held = FRAME.y.isin(first.redraw(1).test_targets) & FRAME.y.isin(first.targets)
    problem = make_table(FRAME.assign(dose=np.where(is_held, 1e6 * FRAME.y**2, other)))
    drawn = problem.redraw(1)
    assert drawn.preprocessing.feature_names[0] == "dose"
    assert drawn.features[:, 0].count_nonzero() == drawn.test_features[:, 0].count_nonzero() == 0


def test_resumed_comparison_keeps_its_scaling_and_its_own_cache(tmp_path):
    def run(problem, seeds, name, **options):
        options = {"seeds": seeds, "out": tmp_path / name, "cache": tmp_path / "cache"} | options
        result = ag.compare(problem, "fixed", ["sync"], **SMALL, **options)
        return sorted((cell.seed, cell.loss) for cell in result.cells)

    with warnings.catch_warnings(record=True, action="always") as caught:
        new = run(make_table(), 3, "new")
    assert not any(OLD in str(each.message) for each in caught)
    with warnings.catch_warnings(action="ignore"):
        old = run(as_released(make_table()), 3, "old")
        run(as_released(make_table()), 2, "short")
    with pytest.warns(ag.errors.AsgradWarning, match=OLD):
        resumed = run(make_table(), 3, "short", resume=True, cache=None)
    assert resumed == old != new
    with warnings.catch_warnings(action="ignore"):
        run(make_table(), 3, "short", resume=True)  # all runs are saved
    for name in "new", "old", "short":
        stored = ag.Comparison.load(tmp_path / name).scenarios[0].warnings
        assert any(OLD in text for text in stored) == (name != "new")


def test_old_trace_restores_the_scaling_of_a_redrawn_problem():
    problem, trace = make_table(), ag.simulate("sync", "fixed", n_workers=2, steps=2)
    drawn = problem.redraw(1)
    with pytest.warns(ag.errors.AsgradWarning, match=OLD):
        ag.replay(from_release(trace), drawn, 0.1)
    rows = FRAME.set_index("y").loc[drawn.targets]
    assert_array_equal(drawn.features.toarray(), problem.preprocessing.transform(rows).toarray())


@pytest.mark.usefixtures("no_warnings")
def test_old_trace_leaves_an_unaffected_problem_alone():
    problem, trace = make_table(), ag.simulate("sync", "fixed", n_workers=2, steps=2)
    ag.replay(from_release(trace), problem, 0.1)
    assert_allclose(problem.redraw(1).features[:, 0].sum(), 0, atol=1e-12)


def test_old_trace_does_not_change_later_runs():
    problem, trace = make_subsampled(), ag.simulate("sync", "fixed", n_workers=2, steps=2)
    with pytest.warns(ag.errors.AsgradWarning, match=OLD):
        assert_array_equal(ag.replay(from_release(trace), problem, 0.1).accuracy, 0.5)
    assert_allclose(ag.replay(trace, problem, 0.1).accuracy, 0.9)


def test_resumed_training_and_its_trace_keep_the_pooled_accuracy(tmp_path):
    options = {"workers": ag.Virtual("fixed"), "checkpoints": ag.Checkpoints(tmp_path / "run")}
    with warnings.catch_warnings(action="ignore"):
        ag.train(as_released(make_subsampled()), "sync", 0.1, steps=2, **options)
    with pytest.warns(ag.errors.AsgradWarning, match=OLD):
        run = ag.train(make_subsampled(), "sync", 0.1, steps=4, resume=True, **options)
    assert_array_equal(run.accuracy, 0.5)
    with pytest.warns(ag.errors.AsgradWarning, match=OLD):
        assert_array_equal(ag.replay(run.trace, make_subsampled(), 0.1).accuracy, 0.5)


@pytest.mark.parametrize(
    ("line", "options", "is_old"),
    [
        ("format_version = 12", {}, True),
        ("format_version = 12", {"legacy_table": False}, False),
        ("format_version = 13", {}, False),
        ("", {}, False),
    ],
)
def test_stored_configuration_keeps_the_scaling(tmp_path, line, options, is_old):
    FRAME.to_csv(tmp_path / "t.csv", index=False)
    (path := tmp_path / "my.toml").write_text(f'{line}\ndata = "t.csv"\nlabel = "y"\ntest = 0.3')
    with warnings.catch_warnings(record=True, action="always") as caught:
        drawn = ProblemConfig.read(path, options | {"workers": 2}).build_problem().redraw(1)
    assert any(OLD in str(each.message) for each in caught) == is_old
    assert (abs(drawn.features[:, 0].sum()) > 1e-9) == is_old


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("command", "line"),
    [
        ("compare", 'methods = ["sync"]\nstepsizes = [0.5]\nseeds = 1'),
        ("sweep", 'methods = ["sync"]\nstepsizes = [0.5]\nseeds = 1\nvary.batch = [2]'),
        ("train", 'method = "sync"\nstepsize = 0.5\non = "virtual"'),
    ],
)
def test_repeated_configuration_keeps_the_rules_unless_told(tmp_path, command, line):
    def repeat(name, *options):
        arguments = [command, str(tmp_path / "old.toml"), "--out", str(tmp_path / name), *options]
        result = CliRunner().invoke(app, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        stored = "".join(path.read_text() for path in (tmp_path / name).rglob("run.json"))
        return read_toml(tmp_path / name / "config.toml").get("old_sampling"), OLD in stored

    (tmp_path / "old.toml").write_text(
        f'{line}\nworkers = 3\nsplit = "dirichlet"\nevaluation_rows = 60\nsteps = 2\n'
        "linear_subsample = true\nformat_version = 12"
    )
    assert repeat("kept") == (True, command != "train")
    assert repeat("corrected", "--no-legacy-table") == (None, False)


@pytest.mark.filterwarnings(f"ignore:.*{OLD}")
@pytest.mark.parametrize("action", ["evaluate", "compare", "train"])
def test_old_run_does_not_change_the_callers_problem(action, tmp_path):
    problem, old = make_subsampled(), as_released(make_subsampled())
    options = SMALL | {"seeds": 1, "stepsizes": [1e-9]}
    if action == "train":
        folder = {"checkpoints": ag.Checkpoints(tmp_path), "workers": ag.Virtual("fixed")}
        ag.train(old, "sync", 1e-9, steps=2, **folder)
        assert ag.train(problem, "sync", 1e-9, steps=4, resume=True, **folder).accuracy[-1] == 0.5
    else:
        stored = ag.compare(old, "fixed", "sync", out=tmp_path / "run", **options)
        if action == "evaluate":
            stored.evaluate(problem, lambda labels, predicted: np.mean(labels == predicted))
        else:
            more = options | {"seeds": 2, "out": tmp_path / "run", "resume": True}
            assert ag.compare(problem, "fixed", "sync", **more).cells[1].accuracy == 0.5
    assert ag.compare(problem, "fixed", "sync", **options).cells[0].accuracy == pytest.approx(0.9)
