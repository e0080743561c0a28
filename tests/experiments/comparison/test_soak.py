"""The verdicts of `compare` over many repetitions: false winners, coverage and power."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.replays import executor
from asgrad.experiments.comparison.running import simulation
from asgrad.experiments.comparison.verdicts.speedup import Speedup
from asgrad.methods.recipes import parse_recipe

pytestmark = pytest.mark.soak
N_REPEATS = 500
COPY_SEEDS = range(1000, 1100)  # use smaller seeds while you change the verdict
OPTIONS = {"until_time": 180, "evaluations": 60, "target": 0.15, "force": True, "threads": 1}
PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1, 4), n_workers=4, noise=0.1, x0=np.full(4, 3.0))


class Twin(NamedTuple):
    """How a copy of a method differs from it."""

    speed: float = 1.0
    """The factor by which its machines are faster."""
    shift: float = 1.0
    """The factor on every stepsize that tuning tries."""
    is_independent: bool = True
    """Whether it draws its own job times and minibatches."""


TWINS = {"equal": Twin(), "shifted": Twin(shift=2**0.25), "1.3": Twin(1.3), "1.5": Twin(1.5)}
SECONDS = np.arange(1.0, 9.0)


def cancer(**options):
    options |= {"n_workers": 8, "batch": 8, "regularization": 1e-3}
    return ag.problems.Logistic("breast-cancer", **options)


def make_setting(name):
    """Return the problem, the worker times, the budget and the method that gets twins."""
    if name == "IID":
        return cancer(split="shuffled"), ag.times.Fixed(SECONDS), 300, "pure"
    if name == "Dirichlet":
        return cancer(split="dirichlet", alpha=1.0), ag.times.Exponential(SECONDS), 300, "sync"
    quadratic = ag.problems.Tridiagonal(50, n_workers=8, noise=0.03)
    return quadratic, ag.times.Exponential(SECONDS**0.5), 1500, "sync"


def install_twins(monkeypatch, method, twins):
    """Return the labels of copies of `method` that behave as the `twins` say.

    Their recipes differ from it by a clipping threshold that is never reached.
    """
    labels = [parse_recipe("test", f"{method}+clip:{i + 1}e30").label for i in range(len(twins))]
    by_label = dict(zip(labels, twins, strict=True))
    offsets = {
        label: 10**12 * (i + 1) for i, label in enumerate(labels) if by_label[label].is_independent
    }
    simulate = simulation.simulate
    replay = executor.replay

    def simulate_twin(recipe, times, *, seed, **options):
        if recipe.label in by_label:
            times = replace(times, scale=np.array(times.scale) / by_label[recipe.label].speed)
        return simulate(recipe, times, seed=seed + offsets.get(recipe.label, 0), **options)

    def replay_twin(trace, problem, stepsizes, *, seeds, recipe, **options):
        shifted = stepsizes * by_label.get(recipe.label, Twin()).shift
        seed = seeds + offsets.get(recipe.label, 0)
        result = replay(trace, problem, shifted, seeds=seed, recipe=recipe, **options)
        return replace(result, stepsizes=stepsizes, seeds=np.full_like(result.seeds, seeds))

    monkeypatch.setattr(simulation, "simulate", simulate_twin)
    monkeypatch.setattr(executor, "replay", replay_twin)
    return labels


def count_verdicts(setting, seeds):
    """Return, per repeat, whether each twin is told apart or found faster, and sync's misses."""
    problem, times, budget, method = make_setting(setting)
    options = {"until_time": budget, "metric": "loss", "target": "auto", "force": True}
    rows = []
    with pytest.MonkeyPatch.context() as patch:
        twins = install_twins(patch, method, TWINS.values())
        methods = list(dict.fromkeys([method, *twins, "sync"]))
        for seed in seeds:
            (ranking,) = ag.compare(
                problem, times, methods, baseline=method, seed=seed, threads=1, **options
            ).rankings
            verdicts = [ranking.speedup(twin, method).verdict for twin in twins]
            assert not any(outcome.same_as for outcome in ranking.outcomes.values())
            separated = [each != "no clear difference" for each in verdicts[:2]]
            found = [each == "faster" for each in verdicts[2:]]
            rows.append([*separated, *found, np.isinf(ranking.outcomes["sync"].times).mean()])
    return np.array(rows)


def test_twins_are_told_apart_only_if_they_differ():
    shares = []
    for setting in ("IID", "Dirichlet", "quadratic"):
        shares.append(count_verdicts(setting, range(-(-N_REPEATS // 3))).mean(axis=0))
        print(setting, dict(zip([*TWINS, "missed"], shares[-1].round(3), strict=True)))
    equal, shifted, small_gap, large_gap, missed = np.mean(shares, axis=0)
    assert max(equal, shifted) <= 0.06
    assert small_gap >= 0.8 - 0.017  # the true share is near 80%; this is one standard error
    assert large_gap >= 0.92
    assert missed <= 0.03


@cache
def make_small_problems():
    return (
        ag.problems.Logistic("breast-cancer", n_workers=4, batch=8, regularization=1e-3),
        ag.problems.Quadratic(np.geomspace(0.01, 1, 20), n_workers=4, noise=0.1),
        ag.problems.Tridiagonal(20, n_workers=4, noise=0.03),
    )


def find_winner(seed, target, speed):
    """Return "original", "copy" or None for `pure` and a copy with a randomly shifted grid.

    Both get the same random draws, so that even a tiny gap has the same sign on all seeds.
    """
    twin = Twin(speed, shift=2 ** np.random.default_rng(seed).uniform(-1, 1), is_independent=False)
    problem = make_small_problems()[seed % 3]
    times = ag.times.Exponential(SECONDS[:4])
    options = {"until_time": 100, "metric": "loss", "target": target, "force": True, "threads": 1}
    with pytest.MonkeyPatch.context() as patch:
        (label,) = install_twins(patch, "pure", [twin])
        (ranking,) = ag.compare(problem, times, ["pure", label], seed=seed, **options).rankings
    return {"pure": "original", label: "copy", None: None}[ranking.winner]


@pytest.mark.parametrize("target", [None, "auto"], ids=["final loss", "time"])
def test_copy_with_shifted_grid_is_not_separated(target):
    n_separated = sum(find_winner(seed, target, 1) is not None for seed in COPY_SEEDS)
    print(f"separated by {'time' if target else 'final loss'}: {n_separated} of {len(COPY_SEEDS)}")
    assert n_separated <= 0.06 * len(COPY_SEEDS)


def test_copy_on_faster_machines_has_the_best_final_loss():
    n_found = sum(find_winner(seed, None, 1.5) == "copy" for seed in COPY_SEEDS)
    print(f"found by final loss: {n_found} of {len(COPY_SEEDS)}")
    assert n_found >= 0.9 * len(COPY_SEEDS)


def test_intervals_cover_the_true_ratio():
    """The truth is the median ratio of the chosen settings on 1,000 other seeds."""
    truths, n_covered = {}, 0
    for seed in range(N_REPEATS):
        comparison = ag.compare(PROBLEM, "exponential", ["sync", "pure"], seed=seed, **OPTIONS)
        chosen = tuple(tuned.stepsize for tuned in comparison.tuning.settings)
        if chosen not in truths:
            sync, pure = (
                times_on_other_seeds(m, s) for m, s in zip(("sync", "pure"), chosen, strict=True)
            )
            truths[chosen] = Speedup.between(pure, sync).value
        low, high = comparison.rankings[0].speedup("pure").seed_interval
        n_covered += low <= truths[chosen] <= high
    print(f"covered: {n_covered} of {N_REPEATS}")
    assert n_covered >= 0.94 * N_REPEATS


@cache
def times_on_other_seeds(method, stepsize):
    seeds = range(10**6, 10**6 + 1000)
    options = {"stepsizes": [stepsize], "seeds": seeds, **OPTIONS}
    return ag.compare(PROBLEM, "exponential", [method], **options).outcomes()[0]


def dirichlet_rankings(methods):
    problem = ag.problems.Softmax(
        "digits", n_workers=10, split="dirichlet", alpha=0.3, batch=32, regularization=0.001
    )
    return [
        ag.compare(problem, "linear", methods, until_time=600, seed=seed).rankings[0]
        for seed in range(8)
    ]


def test_base_seeds_never_name_different_winners():
    rankings = dirichlet_rankings(["sync", "pure", "shuffled", "ringleader", "ace"])
    print(*(ranking.sentences() for ranking in rankings), sep="\n")
    assert len({ranking.winner for ranking in rankings} - {None}) <= 1


def test_obvious_winner_is_named():
    """One of four workers is ten times slower, and `sync` waits for it."""
    options = OPTIONS | {"until_time": 600}
    for seed in range(20):
        comparison = ag.compare(PROBLEM, "fixed:1/1/1/10", ["sync", "pure"], seed=seed, **options)
        assert comparison.rankings[0].winner == "pure"


@pytest.mark.parametrize("seed", range(8))
def test_first_run_tells_the_same_story_on_every_base_seed(seed, tmp_path):
    arguments = ["compare", "--preset", "first-run", "--seed", str(seed), "--out", tmp_path / "run"]
    subprocess.run([sys.executable, "-m", "asgrad", *arguments], check=True)
    iid, non_iid = ag.Comparison.load(tmp_path / "run").rankings
    assert (iid.winner, non_iid.winner) == ("pure", "ace")
    assert 5 <= iid.speedup("pure").value <= 7
    assert non_iid.outcomes["pure"].miss == "stalls"
    assert non_iid.outcomes["shuffled"].n_reached >= 0.9 * non_iid.outcomes["shuffled"].n_seeds
