"""The printed differences in final accuracy of federated methods, held against brute force."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import product
from typing import NamedTuple

import numpy as np

import asgrad as ag
from support.client_audit import FREE_SIZE, METHODS, draw_pair, measure_finals

_CHOOSING_SEEDS = range(300, 316)
_MEASURING_SEEDS = range(400, 464)
_STEPS = 2.0 ** np.array([-0.5, 0, 0.5])


class Gap(NamedTuple):
    """A printed difference, and the median difference at the rates of brute force."""

    methods: tuple[str, str]
    difference: ag.experiments.Difference
    truth: float

    def covers(self, name="interval"):
        low, high = getattr(self.difference, name)
        return low <= self.truth <= high

    @property
    def has_verdict(self):
        return self.difference.verdict in ("better", "worse")

    @property
    def is_wrong(self):
        return self.has_verdict and self.truth * self.difference.value <= 0


def _measure_best(pair):
    """Return the accuracies on fresh seeds, after a grid of octaves and a climb in half octaves."""
    best, last = pair.search(lambda curves: -measure_finals(curves)), None
    largest = 1 if pair.method == "fedasync" else np.inf
    while best != last:
        last = best
        rates = product(best.client_rate * _STEPS, np.minimum(best.server_rate * _STEPS, largest))
        near = [best._make([best.method, *(float(f"{x:.4g}") for x in each)]) for each in rates]
        finals = measure_finals(pair.run([best, *near], _CHOOSING_SEEDS)).mean(axis=1)
        best = [best, *near][finals.argmax()]
    return measure_finals(pair.run([best], _MEASURING_SEEDS))[0]


def audit_differences(seed, n_repeats=2):
    """Yield the differences that `compare` prints for FedAvg and two other methods.

    They are those to the baseline and to the leader, in `n_repeats` independent comparisons.
    """
    pair = draw_pair(seed)
    others = [method for method in METHODS[1:] if method != FREE_SIZE]
    methods = ["fedavg", *random.Random(seed).sample(others, 2)]
    finals = {method: _measure_best(replace(pair, method=method)) for method in methods}
    options = {"clients": pair.clients, "validation": pair.validation, **pair.limit}
    options["tune_momentum"] = False  # as in the grid
    for repeat in range(1, n_repeats + 1):
        (ranking,) = ag.compare(
            pair.problem, pair.times, methods, metric="accuracy", seed=repeat, threads=1, **options
        ).rankings
        labels = {
            ag.methods.recipes.parse_recipe("audit", method).label: method for method in methods
        }
        leader = next(iter(ranking.outcomes))
        for other in dict.fromkeys([ranking.baseline, leader]):
            for label in ranking.outcomes.keys() - {ranking.baseline, other}:
                truth = float(np.median(finals[labels[label]] - finals[labels[other]]))
                yield Gap((label, other), ranking.difference(label, other), truth)
