"""Tests of the default target, the refinement of stepsizes, later stages, clones and misses."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.replays import executor
from asgrad.experiments.comparison.tuning import halving
from asgrad.experiments.comparison.tuning.scores import RunScore
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]
OPTIONS = {"until_time": 120, "evaluations": 24, "force": True, "tune_momentum": False}
CLOSE = {"methods": ["sync", "random", "shuffled"], "times": "exponential", "target": 0.15}
"""Settings under which 12 seeds do not settle every pair."""


def noisy(n_workers=4, **options):
    options = {"noise": 0.05, "x0": np.full(4, 3.0), **options}
    return ag.problems.Quadratic(np.linspace(0.1, 1.0, 4), n_workers=n_workers, **options)


def compare(methods=("sync", "pure"), problem=None, times="linear", **options):
    return ag.compare(problem or noisy(), times, list(methods), **OPTIONS | options)


def state(comparison):
    outcomes = [(o.all_times, o.same_as, o.miss, o.extended_final) for o in comparison.outcomes()]
    return repr((comparison.cells, outcomes, comparison.rankings[0].sentences()))


def replay_norms(method, stepsize, seed, times, worker_times="linear"):
    """Return the gradient norms of one run at the given `times`, without `compare`."""
    trace = ag.simulate(method, worker_times, n_workers=4, until_time=times[-1], seed=seed)
    norms = ag.replay(trace, noisy(), stepsize, evaluations=range(trace.n_steps + 1)).gradient_norm
    return norms[np.searchsorted(trace.step_times, times + 1e-9), 0]


def worst_from_here(curve):
    """Return the worst later median of five neighbors, with the curve mirrored at its end."""
    padded = [curve[0], curve[0], *curve, curve[-2], curve[-3]]
    medians = [np.median(padded[i : i + 5]) for i in range(len(curve))]
    return np.array([max(medians[i:]) for i in range(len(curve))])


@pytest.fixture
def computed(monkeypatch):
    """Record the recipe and the seed of every replay."""
    real, runs = executor.replay, []

    def replay(trace, problem, stepsizes, *, seeds, **options):
        runs.append((trace.header.recipe, seeds))
        return real(trace, problem, stepsizes, seeds=seeds, **options)

    monkeypatch.setattr(executor, "replay", replay)
    return runs


@pytest.mark.quick
def test_times_are_interpolated_on_the_seeds_of_all_stages():
    comparison = compare(**CLOSE)
    outcome = max(comparison.outcomes(), key=lambda outcome: outcome.n_seeds)
    assert outcome.n_seeds in (24, 48)
    times = np.linspace(0, 120, 25)
    for seed in (0, 11, 12, outcome.n_seeds - 1):
        norms = replay_norms(outcome.method, outcome.stepsize, seed, times, "exponential")
        curve = worst_from_here(norms)
        hit = np.argmax(curve <= 0.15)
        expected = np.interp(0.15, curve[[hit, hit - 1]], times[[hit, hit - 1]])
        assert outcome.all_times[seed] == pytest.approx(expected)


@pytest.mark.long
def test_arrays_and_tables_keep_one_length_for_all_methods():
    comparison = compare(**CLOSE)
    assert {len(outcome.times) for outcome in comparison.outcomes()} == {12}
    assert set(Counter(cell.method for cell in comparison.cells).values()) == {12}
    assert {key.seed for key in comparison.results} == set(range(12))
    assert comparison.rankings[0].find_unsettled() == {}


@pytest.mark.long
def test_given_seeds_are_not_extended():
    assert {outcome.n_seeds for outcome in compare(**CLOSE, seeds=12).outcomes()} == {12}


@pytest.mark.quick
def test_default_target_is_the_worst_value_of_the_second_half_on_five_seeds():
    """The stepsize is the one with the best median final value on the same seeds."""
    stepsizes, times = [0.1, 0.5, 1.9], np.linspace(0, 120, 25)
    comparison = compare(["sync"], stepsizes=stepsizes, evaluation_jitter=False)
    seeds = comparison.tuning.seeds[1:6]
    runs = [np.array([replay_norms("sync", rate, s, times) for s in seeds]) for rate in stepsizes]
    curves = min(runs, key=lambda curves: np.median(np.median(curves[:, -5:], axis=1)))
    assert comparison.scenarios[0].targets == [max(worst_from_here(c)[12] for c in curves)]


def test_default_target_stays_above_rounding_errors():
    """Gradient descent on x²/2 is exact after one step."""
    problem = ag.problems.Quadratic([1.0], n_workers=2, x0=np.array([8.0]))
    (target,) = compare(["sync"], problem, seeds=1).scenarios[0].targets
    assert 8e-6 <= target < 1e-5


def test_auto_target_ranks_the_time_for_any_metric(error_line):
    comparison = compare(metric="loss", target="auto", seeds=6)
    assert (comparison.rule.criterion, comparison.metric) == ("sustained_time_to_target", "loss")
    assert comparison.rankings[0].outcomes["sync"].n_reached >= 5
    assert "a list of numbers or 'auto', got 'best'" in error_line(lambda: compare(target="best"))


def test_fourth_round_keeps_the_best_of_its_finer_stepsizes():
    options = {
        "metric": "time_to_target",
        "target": 0.2,
        "seeds": 1,
    }  # a first crossing has no race
    comparison = compare(["pure"], **options)
    listed = compare(["pure"], stepsizes=[0.1, 0.2], **options)
    assert max(trial.round for trial in listed.tuning.trials) == 3
    trials = [trial for trial in comparison.tuning.trials if trial.round == 4]
    assert len(trials) >= 3
    assert np.diff(np.log2([trial.stepsize for trial in trials])) == pytest.approx(0.5)
    assert comparison.lines[0].stepsize == min(trials, key=lambda trial: trial.time).stepsize


def test_clone_names_the_plainest_method(computed):
    (ranking,) = compare(["m-sync:m=4", "sync", "pure"], stepsizes=[0.3], target=0.3).rankings
    assert {m: o.same_as for m, o in ranking.outcomes.items() if o.same_as} == {
        "m-sync:m=4": "sync"
    }
    assert ranking.speedup("m-sync:m=4").equal_within == 0
    assert max(seed for recipe, seed in computed if seed < 1000) == 11


def test_miss_is_a_stall_only_if_longer_runs_gain_little(tmp_path):
    """Fast workers bias `pure` on unequal data. `sync` is unbiased, but takes only 12 steps."""
    problem = noisy(noise=0.0, heterogeneity=1.0)
    options = {"problem": problem, "times": "fixed:1/1/1/10", "target": 0.02, "seeds": 6}
    comparison = compare(**options, out=tmp_path / "run")
    sync, pure = comparison.outcomes()
    assert (sync.miss, pure.miss) == ("too slow", "stalls")
    assert sync.extended_final < 0.02 < pure.extended_final
    assert any(s.startswith("pure stalls: after four") for s in comparison.rankings[0].notes())
    assert state(ag.Comparison.load(tmp_path / "run")) == state(comparison)


def test_method_that_drifts_away_gets_worse():
    """The optimum is 1. From 1.5, the fast worker pulls `pure` past it and on toward 0.2."""
    problem = ag.problems.LeastSquares(
        [[1.0], [1.0]], [0.0, 2.0], n_workers=2, split="contiguous", x0=[1.5]
    )
    options = {"stepsizes": [0.006], "seeds": 3, "target": 0.01}
    (ranking,) = compare(["pure"], problem, "fixed:scale=1/9", **options).rankings
    assert ranking.outcomes["pure"].miss == "gets worse"
    assert ranking.notes()[0].startswith("pure gets worse: after four times the budget, its")


def test_heat_map_gives_no_time_for_a_miss():
    """30 steps of 0.001 remove at most 3% of the gradient."""
    comparison = compare(["sync"], stepsizes=[0.001, 0.5], seeds=1, target=0.5)
    (chart,) = grid_section(comparison).charts
    ((_, small, chosen),) = chart.views[""].table.rows
    assert small == "missed"
    assert float(chosen.removeprefix("★")) < 120


def test_step_limit_is_extended_as_well():
    options = {"steps": 5, "until_time": None, "stepsizes": [1.0], "seeds": 3, "target": 0.05}
    (outcome,) = compare(["sync"], noisy(noise=0.0), evaluations=5, **options).outcomes()
    problem = noisy()
    x = problem.x0
    for _ in range(4 * 5):
        x = x - problem.full_gradient(x)
    final = np.linalg.norm(problem.full_gradient(x))
    assert (outcome.miss, outcome.extended_final) == ("too slow", pytest.approx(final, rel=1e-3))


@pytest.mark.long
def test_resuming_computes_nothing_again_and_keeps_the_stages(tmp_path, computed):
    first = compare(**CLOSE, out=tmp_path / "run", spacing="quadratic")
    computed.clear()
    resumed = compare(**CLOSE, out=tmp_path / "run", resume=True)
    assert computed == []
    assert state(resumed) == state(first) == state(ag.Comparison.load(tmp_path / "run"))
    fixed = compare(**CLOSE, out=tmp_path / "run", resume=True, seeds=13)
    again = compare(**CLOSE, out=tmp_path / "run", resume=True)
    assert {outcome.n_seeds for outcome in [*fixed.outcomes(), *again.outcomes()]} == {13}


@pytest.mark.long
def test_interruption_in_a_later_stage_keeps_the_first(tmp_path, monkeypatch):
    real = executor.ReplayPool._record

    def record(pool, future):
        if any(key.seed == 20 for key in pool.results) and not pool.interruption:
            raise KeyboardInterrupt
        return real(pool, future)

    with monkeypatch.context() as patch:
        patch.setattr(executor.ReplayPool, "_record", record)
        partial = compare(**CLOSE, out=tmp_path / "run", threads=1)
    assert not partial.complete
    assert {outcome.n_seeds for outcome in partial.outcomes()} <= {12, 24}
    assert state(compare(**CLOSE, out=tmp_path / "run", resume=True)) == state(compare(**CLOSE))


@pytest.mark.long
def test_sweep_points_have_later_stages(tmp_path):
    options = {**CLOSE, **OPTIONS, "progress": False, "out": tmp_path / "run"}
    ag.sweep(noisy, vary={"n_workers": [4]}, **options)
    (point,) = ag.Sweep.load(tmp_path / "run").points
    assert state(point.comparison) == state(compare(**CLOSE))


def test_quadratic_spacing_keeps_the_window_a_share_of_the_budget():
    options = {"spacing": "quadratic", "evaluation_jitter": False, "window": 0.36}
    comparison = compare(["pure"], stepsizes=[0.1], seeds=1, **options)
    times = 120 * (np.arange(25) / 24) ** 2
    (result,) = comparison.results.values()
    assert result.times == pytest.approx(times)
    norms = replay_norms("pure", 0.1, 0, times)
    assert comparison.cells[0].gradient_norm == np.median(norms[times > 0.64 * 120])


def test_shortened_quadratic_horizon_keeps_the_evaluation_times():
    shortened = Horizon(None, 400.0, 20, "quadratic").shortened(90)
    assert shortened == Horizon(None, 100.0, 10, "quadratic")


def test_early_crossing_names_the_spacing_under_the_grid_protocol():
    options = {"protocol": "grid", "target": 0.5, "until_time": 600, "seeds": 6}

    def get_notes(**others):
        comparison = compare(metric="sustained_time_to_target", **options, **others)
        return " ".join(comparison.rankings[0].notes())

    assert "--spacing quadratic" in get_notes()
    assert "coarse" not in get_notes(spacing="quadratic", evaluations=60)
    coarse = get_notes(spacing="quadratic", evaluations=6)
    assert "coarse; use a shorter run or more evaluations." in coarse


class Scaled(ag.Problem):
    """f(x) = scale · ‖x − 1‖²/2, whose smoothness constant is not given."""

    n_workers, dim = 2, 3

    def __init__(self, scale):
        self.scale = scale

    def gradient(self, x, worker, draw=0, rng=None):
        return self.full_gradient(x)

    def full_gradient(self, x):
        return self.scale * (x - 1)

    def loss(self, x):
        return self.scale * np.sum((x - 1) ** 2) / 2


@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e12])
def test_problem_of_any_scale_needs_no_stepsizes(scale):
    options = {"until_time": 8, "evaluations": 8, "seeds": 1, "target": 1e-3 * scale}
    (line,) = compare(["sync"], Scaled(scale), "fixed", **options).lines
    assert 0.7 < line.stepsize * scale < 1.4


@pytest.mark.slow
def test_only_tuning_runs_evaluate_a_subsample():
    import torch

    from asgrad.problems.torch import TorchProblem

    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(5000, 3, generator=generator)
    module = torch.nn.Linear(3, 1)
    data = inputs, inputs.sum(1, keepdim=True)
    problem = TorchProblem(module, torch.nn.MSELoss(), data, n_workers=2, batch=8)
    sampled = problem.with_sampled_evaluation(2000, 1)
    x0 = problem.x0
    assert sampled.loss(x0) != problem.loss(x0)
    assert sampled.loss(x0) == pytest.approx(problem.loss(x0), rel=0.15)
    gradients = [p.gradient(x0, 1, 0, np.random.default_rng(0)) for p in (problem, sampled)]
    np.testing.assert_array_equal(*gradients)
    comparison = compare(["sync"], problem, "fixed", until_time=8, evaluations=4, seeds=2)
    starts = {key: result.loss[0, 0] for key, result in comparison.tuning.results.items()}
    is_exact = {key: start == pytest.approx(problem.loss(x0)) for key, start in starts.items()}
    assert all(exact != ("/sampled" in key.method) for key, exact in is_exact.items())
    assert sum(is_exact.values()) == 5  # the runs that set the target
    for result in comparison.results.values():
        assert result.loss[0, 0] == pytest.approx(problem.loss(x0))


def test_parameter_at_an_edge_competes_with_the_next_value(monkeypatch):
    """Round 1 does not favor the size 4, the smallest that it tries, but the later rounds do."""

    @dataclass(frozen=True)
    class Listed(ag.methods.Buffered):
        def tuning_range(self, n_workers):
            return ag.methods.TuningRange("size", [4, 8, 16], 2, 16)

    def score_run(rule, scenario, result, lane, start):
        size = 2 ** round(np.log2(25 / 12 * result.times[-1] / result.steps[-1]))
        times = {2: 20, 4: 40, 8: 30 if result.seeds[0] % 1000 == 0 else 50, 16: 90}
        return RunScore(times[size] + np.log(result.stepsizes[lane]) ** 2, 0.1, 0)

    monkeypatch.setattr(halving, "score_run", score_run)
    comparison = compare([Listed()], metric="time_to_target", target=0.2, seeds=1)
    rounds = {t.round for t in comparison.tuning.trials if t.recipe.endswith("size=2")}
    assert rounds >= {2, 3, 4}
    assert (comparison.lines[0].parameter, comparison.lines[0].parameter_edge) == ("size=2", "")


@pytest.mark.long
def test_resumed_sweep_over_protocols_keeps_the_seeds_of_each(tmp_path):
    def sweep(name, protocols, **options):
        options |= {"target": 0.3, "stepsizes": [0.3], "progress": False, "out": tmp_path / name}
        vary = {"protocol": protocols}
        result = ag.sweep(noisy(), "linear", ["sync", "pure"], vary=vary, **OPTIONS | options)
        return [point.comparison.rankings[0].n_seeds for point in result.points]

    assert sweep("both", ["grid", "raced-3"]) == [3, 12]
    assert sweep("both", ["grid", "raced-3"], resume=True) == [3, 12]
    sweep("added", ["grid"], seeds=2)
    assert sweep("added", ["raced-3"], resume=True) == [2, 2]


def test_method_that_settles_above_its_start_stalls():
    """The gradient is x − 1, and starts at 0.2. The fast worker pulls `pure` to x = 0.2."""
    problem = ag.problems.LeastSquares(
        [[1.0], [1.0]], [0.0, 2.0], n_workers=2, split="contiguous", x0=[1.2]
    )
    options = {"stepsizes": [0.05], "seeds": 3, "target": 0.01, "until_time": 300}
    (outcome,) = compare(["pure"], problem, "fixed:scale=1/9", **options).outcomes()
    assert (outcome.miss, outcome.extended_final) == ("stalls", pytest.approx(0.8, abs=0.1))


def test_equal_accuracies_do_not_lead_to_a_vanishing_stepsize():
    """In round 1, every stepsize ends at 9.7%. The smallest would be followed down to 1e-7."""
    problem = ag.problems.Softmax(
        "digits", n_workers=4, split="label", batch=4, regularization=0.01
    )
    options = {"until_time": 40, "evaluations": 20, "metric": "accuracy", "target": 0.279}
    (line,) = compare(["sync"], problem, "exponential", **options).lines
    assert 0.1 < line.stepsize < 3
    assert line.accuracy > 0.4


def test_method_that_still_descends_does_not_stall():
    """After one step, only the flat direction is left. It shrinks by 1% per step."""
    problem = ag.problems.LeastSquares(np.diag([10.0, 1.0]), [10.0, 1.0], n_workers=1, batch=None)
    options = {"metric": "loss", "target": 0.01, "stepsizes": [0.02], "until_time": 10, "seeds": 3}
    (outcome,) = compare(["sync"], problem, "fixed", **options).outcomes()
    assert outcome.extended_final == pytest.approx(0.99 ** (2 * 36) / 4, rel=0.03)
    assert outcome.miss == "too slow"


@pytest.mark.slow
def test_steady_descent_is_no_stall():
    """The flat direction shrinks by 0.03% per step, without noise or bias."""
    problem = ag.problems.LeastSquares([[1, 0], [0, 0.01]], [10, 100], n_workers=4, split="shared")
    options = {"target": 0.25, "until_time": 100, "seeds": 3, "threads": 1, "force": True}
    assert ag.compare(problem, "fixed:1", "sync", **options).outcomes()[0].miss == "too slow"


@pytest.mark.slow
def test_noise_is_no_stall(tmp_path):
    """`sync` is unbiased, and reaches this target in 6,500 s at the rate 0.002."""
    problem = ag.problems.Quadratic([0.3, 1.0] * 10, n_workers=4, noise=1.0)
    options = {"target": 0.08, "until_time": 100, "seeds": 6, "threads": 1, "force": True}
    for resume in (False, True):
        run = ag.compare(problem, "fixed:1", "sync", out=tmp_path / "run", resume=resume, **options)
        assert run.outcomes()[0].miss == "too slow"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dim", "heterogeneity", "seed", "miss"),
    [(3, 0.0, 43, "too slow"), (8, 0.0, 67, "too slow"), (3, 0.6, 71, "stalls")],
)
def test_only_a_bias_is_a_stall_under_strong_noise(dim, heterogeneity, seed, miss):
    """With equal data, `pure` is unbiased, and a small learning rate reaches any target."""
    options = {"n_workers": 3, "noise": 1.0, "heterogeneity": heterogeneity, "seed": seed}
    problem = ag.problems.Quadratic(np.linspace(0.5, 1, dim), **options)
    run = ag.compare(problem, "linear", "pure", target=0.03, until_time=200, seeds=6, threads=1)
    assert run.outcomes()[0].miss == miss


@pytest.mark.slow
def test_approach_to_a_bias_is_no_fluctuation():
    problem = ag.problems.Quadratic(
        np.linspace(0.5, 1, 6), n_workers=3, heterogeneity=0.3, seed=206
    )
    run = ag.compare(problem, "linear", "pure", target=0.03, until_time=30, seeds=6, threads=1)
    assert run.outcomes()[0].miss == "stalls"


def test_grid_of_adam_does_not_depend_on_the_scale_of_the_loss():
    options = {"until_time": 8, "evaluations": 8, "seeds": 1, "metric": "loss"}
    small, large = (compare(["sync+adam"], Scaled(s), "fixed", **options) for s in (1.0, 1e12))
    assert small.lines[0].stepsize == large.lines[0].stepsize
