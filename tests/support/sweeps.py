"""Comparisons and sweeps with chosen results, for tests of their presentation."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache

import numpy as np

import asgrad as ag
from asgrad.experiments.sweeps.records import SweepPoint
from asgrad.experiments.sweeps.result import Sweep

MISS = math.inf


@cache
def small_comparison():
    """Return a comparison of sync and pure over three seeds, with the target ‖∇f‖ ≤ 0.5."""
    problem = ag.problems.Quadratic(np.ones(3), n_workers=3, noise=0.1, x0=np.full(3, 3.0))
    return ag.compare(
        problem, "exponential", ["sync", "pure"], stepsizes=[0.1], seeds=3, until_time=60,
        target=0.5, metric="sustained_time_to_target",
    )  # fmt: skip


def point(settings, **times):
    """Return a sweep point at which each method's seeds take the given times to the target."""
    base = small_comparison()
    cells = [replace(cell, times_to_target=[times[cell.method][cell.seed]]) for cell in base.cells]
    return SweepPoint(settings, replace(base, cells=cells))


def make_sweep(*points):
    """Return a complete sweep of `points`."""
    return Sweep(tuple(points[0].settings), list(points), "sustained_time_to_target", 0.5, True)


def worker_sweep():
    """Return a sweep over the number of workers in which some seeds miss the target."""
    return make_sweep(
        point({"workers": 2}, sync=[MISS, MISS, MISS], pure=[40, MISS, MISS]),
        point({"workers": 4}, sync=[30, 50, MISS], pure=[20, 21, 25]),
        point({"workers": 16}, sync=[10, 12, 11], pure=[4, 6, 5]),
    )
