"""Fitted exponents, and short versions of the experiments that use the exact error."""

from __future__ import annotations

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad import papers
from asgrad.experiments.papers.exact_rates import (
    Series,
    SeriesRuns,
    _count_steps,
    _make_quadratic,
    _tune_time,
)
from asgrad.experiments.papers.harness.power_laws import PowerLaw


def test_exponent_is_fitted_per_seed():
    x = np.array([1.0, 4.0, 16.0])
    y = np.array([3 * x**power for power in (0.4, 0.5, 0.5, 0.5, 0.5, 0.7)])
    assert str(PowerLaw(x, y).exponent) == "0.5 (0.4 to 0.7)"
    y[0, -1] = np.inf  # a missed target could hide any exponent
    assert PowerLaw(x, y).exponent.is_within(at_most=1.0) is None


def test_steps_count_until_the_error_stays_low():
    spikes, steady = [1, 0, 0, 0, 0, 0, 1, 0], [1, 1, 1, 0, 0, 0, 0, 0]
    assert _count_steps(np.transpose([spikes, steady]), 0.5) == 3
    assert _count_steps(np.transpose([spikes]), 0.5) == math.inf


@pytest.mark.slow
def test_assignments_rank_as_their_rates(tmp_path):
    done = papers.reproduce("asgrad-assignment:steps=4096,seeds=1", out=tmp_path / "run")
    pure, random, shuffled = (
        done.found.of(name=f"{name}, non-IID")[0]["error"][-1]
        for name in ("pure", "random", "shuffled")
    )
    assert pure > random > shuffled
    assert {verdict.status for verdict in done.verdicts} == {"inconclusive"}  # one seed
    assert done.figure.is_file()


@pytest.mark.slow
def test_largest_delay_grows_at_a_fixed_mean_delay(tmp_path):
    experiment = papers.KoloskovaExponent(seeds=1, steps=6000, slower=(10, 100), goal=0.01)
    (run,) = papers.reproduce(experiment, out=tmp_path / "run").found.of()
    assert run["time"] == pytest.approx([90, 900], abs=9)  # the other nine workers' steps
    assert run["mean_delay"] == pytest.approx([9, 9], abs=0.1)
    assert run["last"][0] < run["last"][1] < math.inf


@pytest.mark.parametrize(
    ("speedups", "status"),
    [
        ([0.81, 3.0], "holds"),
        ([0.79, 3.0], "does not hold"),
        ([0.79, 0.0], "does not hold"),
        ([0.9, 0.0], "inconclusive"),  # asynchronous SGD missed the target
        ([0.9, math.inf], "inconclusive"),  # minibatch SGD missed it
    ],
)
def test_worst_profile_decides(speedups, status):
    experiment, found = papers.KoloskovaProfiles(), SeriesRuns()
    for name in experiment.series:
        for seed, value in enumerate(speedups):
            columns = "time", "shrink", "drop", "scale"
            found.measured[Series(name, seed)] = dict.fromkeys(columns, np.array([value]))
    verdict = experiment.judge(found)[0]
    assert verdict.status == status
    assert float(verdict.measurements[-1].ours) == sum(value < 1 for value in speedups) / 2


@pytest.mark.slow
@pytest.mark.parametrize("n_workers", [4, 11])
def test_tuned_time_is_that_of_gradient_descent(n_workers):
    stepsizes, steps = 2.0 ** (np.arange(8)[:, None] / 8), np.arange(100)
    errors = ((1 - 0.1 * stepsizes) ** (2 * steps) + (1 - stepsizes) ** (2 * steps)) / 2
    trace = ag.simulate("sync", "linear", n_workers=n_workers, steps=200)
    expected = n_workers * (errors > 1e-3).sum(axis=1).min()
    assert _tune_time(trace, _make_quadratic(n_workers, 0.0)) == expected


@pytest.mark.slow
def test_profiles_have_speedups_and_a_figure(tmp_path):
    done = papers.reproduce("koloskova-profiles:seeds=1,steps=3000,workers=4", out=tmp_path / "run")
    assert all(0.5 < run["scale"][0] < 2 * run["time"][0] for run in done.found.of())
    assert done.figure.is_file()


@pytest.mark.slow
@pytest.mark.parametrize("n", [16, pytest.param(32, marks=pytest.mark.soak)])
def test_dropping_loses_a_factor_of_order_n(n):
    """Only the fast worker's 3 gradients per second are used, against n for minibatch SGD."""
    problem = ag.problems.Quadratic([0.1, 1.0], n_workers=n, noise=4.5 * n**0.5, x0=[100.0, 0.0])
    times = ag.times.Fixed((0.333,) + (1.0,) * (n - 1))
    lengths = {"sync": 600, "pure+koloskova:scale": 300 * n, "pure+koloskova:drop": 80 * n * n}
    sync, scale, drop = (
        _tune_time(ag.simulate(recipe, times, n_workers=n, steps=steps), problem)
        for recipe, steps in lengths.items()
    )
    print(f"speedups: scale {sync / scale:.2f}, drop {sync / drop:.2f}")
    assert sync / drop == pytest.approx(3 / n, rel=0.25)
    assert sync / scale > 0.9
