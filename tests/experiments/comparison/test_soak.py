"""The verdicts of `compare` over many repetitions: false winners, coverage and power."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.verdict import Speedup

pytestmark = pytest.mark.soak
N_REPEATS = 500
OPTIONS = {"until_time": 180, "evaluations": 60, "target": 0.15, "force": True, "threads": 1}
PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1, 4), n_workers=4, noise=0.1, x0=np.full(4, 3.0))


class RandomTwin(ag.Method):
    """Random assignment. Its subclasses skip `n_skipped` draws, so they differ only by chance."""

    n_skipped = 0

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(int(server.rng.integers(server.n_workers, size=1 + self.n_skipped)[-1]))


class First(RandomTwin):
    name = "first-twin"


class Second(RandomTwin):
    name, n_skipped = "second-twin", 1


def test_identical_methods_are_rarely_told_apart():
    rankings = [
        ag.compare(PROBLEM, "exponential", [First(), Second()], seed=seed, **OPTIONS).rankings[0]
        for seed in range(N_REPEATS)
    ]
    first, second = rankings[0].outcomes.values()
    assert first.times != second.times
    n_false = sum(ranking.winner is not None for ranking in rankings)
    print(f"false winners: {n_false} of {N_REPEATS}")
    assert n_false <= 0.05 * N_REPEATS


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
        low, high = comparison.rankings[0].speedup("pure").interval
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
