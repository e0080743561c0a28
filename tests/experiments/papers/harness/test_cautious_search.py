"""The cautious tuning rule, on losses given by hand."""

import math

import pytest

from asgrad.experiments.papers.harness.cautious_search import cautious_stepsize, next_stepsize


@pytest.mark.parametrize(("last", "expected"), [(math.inf, 2), (1.25, 2), (1.24, 4), (0.99, 8)])
def test_near_tie_counts_only_below_an_unstable_stepsize(last, expected):
    assert cautious_stepsize({1: 1.06, 2: 1.04, 4: 1.0, 8: last}) == expected


def search(loss):
    """Return the stepsizes of all runs of a search with two seeds."""
    losses, order = {}, []
    while stepsize := next_stepsize([2, 4], losses, 2):
        done = losses.setdefault(stepsize, [])
        done.append(loss(stepsize, len(done)))
        order.append(stepsize)
    return order


def test_search_brackets_the_best_and_the_chosen_stepsize():
    losses = {1: 1.2, 2: 1.04, 4: 1.0, 8: 2.0}
    assert search(lambda stepsize, seed: losses[stepsize]) == [2, 4, 8, 1, 2, 4]


def test_search_moves_on_if_the_second_seed_fails():
    losses = {1: [1.5], 2: [1.2, 1.2], 4: [1.0, math.inf], 8: [1.3]}
    assert search(lambda stepsize, seed: losses[stepsize][seed]) == [2, 4, 8, 4, 1, 2]


def test_search_ends_if_every_run_diverges():
    assert min(search(lambda stepsize, seed: math.inf)) == 2 / 2**6
