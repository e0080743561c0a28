"""Comparisons, sweeps and replays by a score of the model."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
from matplotlib.figure import Figure

import asgrad as ag

pytestmark = pytest.mark.slow
SMALL = {"until_time": 12, "stepsizes": [0.1], "seeds": 2, "evaluations": 3, "force": True}
make_gap = partial(ag.Score, name="gap", response="model", greater_is_better=False)


def make_problem(kind=ag.problems.LeastSquares, **options):
    rng = np.random.default_rng(0)
    a = rng.normal(size=(100, 4))
    b = a[:, 0] + rng.normal(size=100) > 0
    return kind(a, b.astype(int), **{"n_workers": 2, "batch": 8, "test": 0.2, **options})


def solve(problem):
    return np.linalg.lstsq(problem.features.toarray(), problem.targets, rcond=None)[0]


def gap(problem, x):
    return problem.loss(x) - problem.loss(solve(problem))


def gap_by_numpy(problem, x):
    return np.mean((problem.features @ (x - solve(problem))) ** 2) / 2


def distance(problem, x):
    return np.linalg.norm(x - solve(problem))


def worst_client(problem, x):
    hits = (problem.features @ x > 0) == (problem.targets > 0)
    return min(part.mean() for part in np.split(hits, np.cumsum(problem.sample_counts)[:-1]))


def get_finals(comparison):
    return list(comparison.to_frame().query("chosen").groupby("seed").gap.last())


@pytest.mark.parametrize(
    ("options", "score", "reference"),
    [
        ({}, make_gap(gap), gap_by_numpy),
        ({"evaluation_rows": 10}, make_gap(gap), gap_by_numpy),
        ({}, make_gap(distance), distance),
        (
            {"kind": ag.problems.Logistic},
            make_gap(worst_client, greater_is_better=True),
            worst_client,
        ),
    ],
)
def test_values_equal_those_of_numpy_on_the_draw_of_each_seed(options, score, reference):
    comparison = ag.compare(make_problem(**options), "linear", "pure", metric=score, **SMALL)
    expected = [
        reference(make_problem(seed=seed, **options), run.models[:, 0])
        for seed, run in enumerate(comparison.runs("", "pure"))
    ]
    assert get_finals(comparison) == pytest.approx(expected, rel=1e-10)
    assert comparison.evaluate(make_problem(**options), score)["pure"] == pytest.approx(expected)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_replay(dtype):
    problem = make_problem()
    trace = ag.simulate("pure", "linear", n_workers=2, steps=200)
    run = partial(ag.replay, trace, problem, [0.01, 0.1, 50], evaluations=5, dtype=dtype)
    result = run(metric=make_gap(gap))
    expected = [gap_by_numpy(problem, x) for x in result.models.T[:2]]
    np.testing.assert_allclose(
        result.to_frame().query("step == 200").gap, [*expected, np.nan], 1e-10
    )
    np.testing.assert_array_equal(result.loss, run().loss)


def test_loss_of_the_scored_model_is_not_computed_again(monkeypatch):
    monkeypatch.delattr(ag.problems.CompiledProblem, "_evaluate")
    trace = ag.simulate("pure", "linear", n_workers=2, steps=9)
    result = ag.replay(trace, make_problem(), [0.1, 0.2], metric=make_gap(lambda p, x: p.loss(x)))
    np.testing.assert_array_equal(result.test_loss, result.loss)


@dataclass(frozen=True)
class Centered(ag.Problem):
    center: float = 1.0
    n_workers = dim = 1
    evaluates_gradient = False

    def gradient(self, x, worker, draw=0, rng=None):
        return x - self.center

    def loss(self, x):
        return (x[0] - self.center) ** 2 / 2

    def redraw(self, seed):
        return Centered(1.0 + seed % 2)


def test_own_problem_is_passed_itself():
    problem, seen = Centered(), []
    score = make_gap(lambda p, x: seen.append(p) or p.center - x[0])
    comparison = ag.compare(problem, "fixed", "sync", metric=score, **SMALL)
    assert get_finals(comparison) == pytest.approx([0.9**12, 2 * 0.9**12])
    assert all(each is problem for each in seen if each == problem)
    assert problem._own_metric is None
    assert "Gap" not in comparison.to_markdown()


def test_own_problem_need_not_be_copyable():
    class Wrapper(ag.Problem):
        __slots__ = ("base",)
        n_workers = dim = 1
        evaluates_gradient = False
        gradient, loss = Centered.gradient, Centered.loss

        def __init__(self):
            self.base = Centered()

        def __getattr__(self, name):
            return getattr(self.base, name)

    score = make_gap(lambda p, x: p.center - x[0])
    comparison = ag.compare(Wrapper(), "fixed", "sync", metric=score, **SMALL)
    assert get_finals(comparison) == pytest.approx([0.9**12] * 2)


def test_module():
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    a, b = torch.randn(40, 3), torch.randn(40, 1)
    module = torch.nn.Linear(3, 1, bias=False)
    problem = TorchProblem(module, torch.nn.MSELoss(), (a, b), n_workers=2, batch=8)
    score = make_gap(lambda p, x: p.loss(x) + abs(x).sum())
    comparison = ag.compare(problem, "linear", "pure", metric=score, **SMALL)
    models = [run.models for run in comparison.runs("", "pure")]
    expected = [np.mean((a.numpy() @ x - b.numpy()) ** 2) + abs(x).sum() for x in models]
    assert get_finals(comparison) == pytest.approx(expected, rel=1e-5)


def test_sweep_resumes_and_notices_an_edit(tmp_path, error_line):
    fresh = partial(ag.sweep, make_problem, "linear", "pure", metric=make_gap(gap), **SMALL)
    run = partial(fresh, out=tmp_path / "run", resume="auto", vary={"batch": [4, 8]})
    run(vary={"batch": [4]})
    edited = make_gap(lambda p, x: gap(p, x) + 1e-4 * abs(x).sum())
    assert "() changed, which affects pure" in error_line(lambda: run(metric=edited))
    assert run().to_frame().gap.equals(fresh(vary={"batch": [4, 8]}).to_frame().gap)
    assert "test gap" not in str(ag.Sweep.load(tmp_path / "run"))


def test_only_the_accuracy_names_its_samples():
    problem, score = make_problem(ag.problems.Logistic), make_gap(lambda p, x: p.test_loss(x))
    run = partial(ag.compare, problem, "linear", "pure", **SMALL | {"stepsizes": [0.1, 0.2]})
    (scenario,) = run(metric=score).scenarios
    assert scenario.get_metric("accuracy").words == "test accuracy"
    assert scenario.get_metric("test_loss").words == "gap"
    assert "also chose the settings" in scenario.warnings[0]
    own, builtin = (run(metric=m, validation=0.2).tuning.trials for m in (score, "test_loss"))
    assert [trial.final for trial in own] == [trial.final for trial in builtin]


@pytest.mark.parametrize(("f_star", "scale"), [(-1, "log"), (1e-12, "log"), (0.1, "linear")])
def test_axes(f_star, scale):
    name = r"$\textsc{Gap}$"
    score = make_gap(lambda p, x: p.loss(x) - f_star, name=name)
    options = SMALL | {"stepsizes": [0.9], "evaluations": 12, "seeds": 1}
    comparison = ag.compare(Centered(), "fixed", "sync", metric=score, **options)
    for axes in (
        comparison.plot().axes[0],
        comparison.plot(x="time").axes[0],
        ag.report.summary_figure(comparison).axes[1],
        comparison.runs("", "sync")[0].plot(metric=name, ax=Figure().subplots()),
    ):
        axes.figure.draw_without_rendering()
        assert (axes.get_yscale(), axes.get_ylabel().replace(r"\$", "$")) == (scale, name)


@pytest.mark.parametrize(("f_star", "scale"), [(0, "log"), (0.1, "linear")])
def test_axis_of_a_sweep(f_star, scale):
    score = make_gap(lambda p, x: p.loss(x) - f_star)
    sweep = ag.sweep(Centered(), "fixed", "sync", vary={"window": [0.1, 1]}, metric=score, **SMALL)
    assert sweep.plot().axes[0].get_yscale() == scale


def test_forgotten_response_warns_if_the_function_accepts_predictions():
    score = make_gap(lambda problem, x: np.linalg.norm(x), response=None)
    with pytest.warns(UserWarning, match='response="model"'):
        comparison = ag.compare(make_problem(), "linear", "pure", metric=score, **SMALL)
    assert "gets labels and predictions" in comparison.scenarios[0].warnings[0]


def test_overflow_counts_as_divergence():
    score = make_gap(lambda p, x: math.exp(p.loss(x)))
    run = partial(ag.compare, Centered(), "fixed", "sync", metric=score, **SMALL)
    assert run(stepsizes=[0.1, 2.5]).lines[0].stepsize == 0.1
    assert "diverged" in str(run(stepsizes=[2.5]))


@pytest.mark.parametrize(
    ("make", "metric"),
    [
        (make_problem, lambda x: 0),
        (make_problem, gap),
        (Centered, lambda y, p: 0),
        (make_problem, lambda problem, x: np.linalg.norm(x - np.ones(4))),
        (make_problem, make_gap(lambda x, problem: problem.loss(x))),
    ],
)
def test_errors_name_the_response(error_line, make, metric):
    problem = make()
    text = error_line(lambda: ag.compare(problem, "linear", "pure", metric=metric, **SMALL))
    assert 'response="model"' in text
    trace = ag.simulate("pure", "linear", n_workers=problem.n_workers, steps=2)
    replayed = error_line(lambda: ag.replay(trace, problem, 0.1, metric=metric))
    assert replayed == text.replace("compare:", "replay:")


def test_bad_arguments(error_line):
    assert "requires greater_is_better" in error_line(lambda: ag.Score(gap, response="model"))
    run = partial(ag.compare, Centered(), "fixed", "sync", metric="f1", **SMALL)
    assert "also take a function" in error_line(run)
