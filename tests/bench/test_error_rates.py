"""The simulator behind the published error rates, against real comparisons."""

from __future__ import annotations

import importlib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from scipy.stats import ks_2samp

import asgrad as ag

pytestmark = pytest.mark.slow
RECIPES = [
    "sync+nesterov",
    "m-sync:m=3",
    "pure+delayed-nesterov:every=5",
    "rennala:batch=3",
    "buffered:size=3+nesterov:momentum=0.7",
    "ringmaster:max_delay=3+private-momentum:nesterov=true",
    "ace",
]


@pytest.fixture
def bench(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    names = "bank", "compiler", "findings", "settings", "simulator", "tuner"
    modules = {name: importlib.import_module(f"bench.error_rates.{name}") for name in names}
    if not modules["compiler"].find_compiler():
        pytest.skip("needs a C compiler")
    return SimpleNamespace(**modules)


def compare(setting, **options):
    arguments = setting.problem, setting.times, setting.methods
    return ag.compare(*arguments, **setting.options, **options, threads=1, force=True)


def simulate_cells(bench, setting, cells):
    """Return the simulator's time and final value for each cell of a real comparison."""
    simulator, runs = bench.simulator.Simulator(setting), []
    for cell in cells:
        variant = bench.simulator.parse_recipe(cell.method, setting.problem.n_workers)
        runs.extend(simulator.run(variant, [cell.stepsize], cell.seed, simulator.plan.horizon))
    return np.transpose(runs)


def replay_cells(setting, rates, seeds):
    """Return the cells of a real comparison at `rates` / L, and their times and final values."""
    stepsizes = np.array(rates) / setting.problem.smoothness
    cells = compare(setting, stepsizes=stepsizes, seeds=seeds).cells
    runs = [(*cell.times_to_target, getattr(cell, setting.options["metric"])) for cell in cells]
    return cells, np.transpose(runs)


@pytest.mark.parametrize(
    ("number", "target"),
    [(2, 0.06), (19, 0.52), (34, 0.05)],
    ids=["softmax", "logistic", "squares"],
)
def test_runs_without_noise_equal_replays(bench, number, target):
    setting = bench.settings.draw_setting(number, batch=256, split="shuffled")
    setting = replace(setting, methods=RECIPES, options=setting.options | {"target": target})
    cells, (times, finals) = replay_cells(setting, [1 / 32, 1 / 8, 1 / 2, 1], seeds=1)
    assert 10 < np.isfinite(times).sum() < times.size
    simulated = simulate_cells(bench, setting, cells)
    np.testing.assert_allclose(simulated, [times, finals], rtol=2e-3, atol=1e-5)


def test_noisy_runs_have_the_distribution_of_replays(bench):
    setting = replace(bench.settings.draw_setting(25, batch=8, split="shared"), methods=["sync"])
    cells, real = replay_cells(setting, [0.5], seeds=100)
    for expected, actual in zip(real, simulate_cells(bench, setting, cells), strict=True):
        assert np.isfinite(expected).mean() > 0.5
        assert ks_2samp(expected, actual, method="asymp").pvalue > 0.001


def test_comparison_without_noise_equals_compare(bench):
    setting = bench.settings.draw_setting(34, batch=256, split="shared")
    real = compare(setting)
    tuner = bench.tuner.BankTuner(bench.bank.Bank(bench.simulator.Simulator(setting)), 0)
    ranking, (expected,) = tuner.compare(), real.rankings
    assert ranking.winner == expected.winner
    for method in setting.methods:
        search = tuner.searches[method]
        assert search.get_settings() == real.tuning.find("", method)
        times = {
            (number, search.get_recipe(candidate.value).label, candidate.stepsize): own[0].time
            for number, scores in search._scores.items()
            for candidate, own in scores.items()
        }
        trials = [trial for trial in real.tuning.trials if trial.method == method]
        assert times == pytest.approx(
            {(t.round, t.recipe, t.stepsize): t.time for t in trials}, 2e-3
        )
        interval = expected.speedup(method, "sync").interval
        assert ranking.speedup(method, "sync").interval == pytest.approx(interval, 2e-3)
        truth = bench.findings._compute_speedup(
            tuner.bank, tuner.chosen[method], tuner.chosen["sync"]
        )
        assert truth == pytest.approx(expected.speedup(method, "sync").value, 2e-3)
        slowed = tuner.make_outcome(method, 2).times
        assert slowed == pytest.approx(2 * np.array(expected.outcomes[method].times), 2e-3)
