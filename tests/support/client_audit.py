"""Randomly drawn federated settings, on which the two tuned rates are held against a grid.

The grid shares no tuning code with `compare`. It trains on all samples and sees the test set.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from functools import cache
from itertools import groupby, product
from typing import NamedTuple

import numpy as np
from scipy.ndimage import median_filter

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.clients import apply_clients

METHODS = (
    "fedavg",
    "fedasync",
    "fedbuff:size=5",
    "scaffold",
    "fadas:size=5,rule=authors",
    "ca2fl:size=5",
    "fedprox:mu=0.01",
    "fedbuff",
)
FREE_SIZE = "fedbuff"
_SIZES = (1, 3, 10)
_STAGES = (1, 12), (4, 4), (10, 1)  # seeds, and the candidates that remain after them
_CHOOSING_SEEDS = range(100, 110)
_MEASURING_SEEDS = range(200, 216)
_N_EVALUATIONS = 25


class Choice(NamedTuple):
    """A method with its buffer size, and the two rates."""

    method: str
    client_rate: float
    server_rate: float


class Gap(NamedTuple):
    """How far `compare` is behind the grid, when each tunes for the accuracy and for a time."""

    points: float
    time_ratio: float
    final_runs: int
    timed_runs: int


@dataclass
class Pair:
    """One setting and one method."""

    problem: ag.Problem
    times: str
    clients: ag.Clients
    method: str
    limit: dict[str, float]
    validation: float | None
    target_share: float
    """The target is what the grid's most accurate choice sustains after this share of a run."""

    def __post_init__(self):
        self._redraw = cache(self.problem.redraw)
        self.curves = {}

    def tune(self, target=None):
        """Return the choice of `compare`, and its number of runs on tuning seeds."""
        tuning = ag.compare(
            self.problem,
            self.times,
            [self.method],
            clients=self.clients,
            metric="accuracy",
            target=target,
            validation=self.validation,
            tune_momentum=False,  # as in the grid
            seeds=1,
            threads=1,
            force=True,
            **self.limit,
        ).tuning
        (settings,) = tuning.settings
        recipe = parse_recipe("audit", settings.recipe)
        method = f"fedbuff:size={recipe.method.size}" if self.method == FREE_SIZE else self.method
        runs = [run for key, run in tuning.results.items() if not key.method.endswith("/start")]
        choice = Choice(method, recipe.work.stepsize, settings.stepsize)
        return choice, sum(run.stepsizes.size for run in runs)

    def run(self, choices, seeds):
        """Return accuracies at even shares of the budget, of shape (choices, seeds, shares)."""
        for seed in seeds:
            missing = sorted({choice for choice in choices if (choice, seed) not in self.curves})
            for _, group in groupby(missing, key=lambda choice: choice[:2]):
                self._replay(list(group), seed)
        return np.array([[self.curves[choice, seed] for seed in seeds] for choice in choices])

    def _replay(self, choices, seed):
        problem = self._redraw(seed)
        n = problem.n_workers
        clients = replace(self.clients, stepsize=choices[0].client_rate)
        recipe = apply_clients(parse_recipe("audit", choices[0].method), clients, n)
        trace = ag.simulate(
            recipe, self.times, n_workers=n, seed=seed, problem=problem, **self.limit
        )
        end = self.limit.get("until_time") or trace.step_times[-1]
        steps = np.searchsorted(trace.step_times, np.linspace(0, end, _N_EVALUATIONS + 1), "right")
        distinct, index = np.unique(steps, return_inverse=True)
        rates = [choice.server_rate for choice in choices]
        result = ag.replay(trace, problem, rates, evaluations=distinct, threads=1)
        for choice, curve in zip(choices, np.nan_to_num(result.accuracy[index]).T, strict=True):
            self.curves[choice, seed] = curve

    def search(self, cost):
        """Return the point of a grid of 9 × 8 octaves whose curves have the lowest mean `cost`."""
        sized = [f"fedbuff:size={size}" for size in _SIZES]
        methods = sized if self.method == FREE_SIZE else [self.method]
        largest = 1 if self.method.startswith(("fedasync", "fadas")) else 16
        grid = [
            Choice(method, 3.2 / 2**i, largest / 2**j)
            for method, i, j in product(methods, range(9), range(8))
        ]
        for n_seeds, n_kept in _STAGES:
            costs = cost(self.run(grid, _CHOOSING_SEEDS[:n_seeds])).mean(axis=1)
            grid = [grid[index] for index in np.argsort(costs, kind="stable")[:n_kept]]
        return grid[0]


def draw_pair(seed):
    """Return a setting drawn from `seed`. Methods take turns, and every 21st model is PyTorch's."""
    pick = random.Random(seed).choice
    uses_torch = seed % 21 == 20
    equal = pick([True, False])
    options = {
        "n_workers": 80 if uses_torch else pick([24, 40, 80]),
        "split": "dirichlet",
        "alpha": pick([0.05, 0.1, 0.3, 1] if equal else [0.3, 1]),
        "equal": equal,
        "batch": 10 if uses_torch else pick([5, 10, 16]),
        "gradient_norm": False,
        "evaluation_rows": 400,
    }
    if uses_torch:
        problem = _make_torch_problem(options)
    else:
        hidden = pick([[16], [16, 16]])
        problem = ag.problems.Perceptron(
            "digits", hidden=hidden, test=0.2, redraw_x0=True, **options
        )
    clients = ag.Clients(
        concurrency=pick([5, 10, 20]),
        epochs=1 if uses_torch else pick([1, 2, 3]),
        momentum=pick([0, 0, 0.5, 0.9]),
    )
    method = METHODS[seed % len(METHODS)]
    times = pick(["exponential:scale=sqrt", "exponential"])
    limit = {"jobs": 120 if uses_torch or method == "scaffold" else pick([120, 200, 300])}
    if pick([True, False]):
        n = problem.n_workers
        recipe = apply_clients(parse_recipe("audit", method), clients, n)
        trace = ag.simulate(recipe, times, n_workers=n, problem=problem, **limit)
        limit = {"until_time": float(trace.step_times[-1])}
    return Pair(problem, times, clients, method, limit, pick([0.2, 0.2, None]), pick([0.3, 0.5]))


def _make_torch_problem(options):
    import torch
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    def build():
        return nn.Sequential(nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, 10))

    def to_tensors(features, labels):
        return torch.tensor(features.toarray()).float(), torch.tensor(labels).long()

    digits = ag.problems.Softmax("digits", n_workers=1, test=0.2)
    data = to_tensors(digits.features, digits.targets)
    test = to_tensors(digits.test_features, digits.test_targets)
    return TorchProblem(build, nn.functional.cross_entropy, data, test=test, **options)


def measure_finals(curves):
    """Return the median accuracy over the last fifth of each curve."""
    return np.median(curves[..., -_N_EVALUATIONS // 5 :], axis=-1)


def measure_times(curves, target):
    """Return the share of the budget from which each smoothed curve stays at `target`, or inf."""

    def measure(curve):
        smoothed = np.r_[0, median_filter(curve, 5, mode="mirror")[1:]]
        last = np.flatnonzero(smoothed < target)[-1]
        if last == _N_EVALUATIONS:
            return np.inf
        return np.interp(target, smoothed[last : last + 2], [last, last + 1]) / _N_EVALUATIONS

    return np.apply_along_axis(measure, -1, curves)


def audit_pair(pair):
    """Tune `pair` by `compare` and by the grid, and measure all choices on the same other seeds."""
    best = pair.search(lambda curves: -measure_finals(curves))
    chosen, final_runs = pair.tune()
    finals = measure_finals(pair.run([best, chosen], _MEASURING_SEEDS)).mean(axis=1)
    (curves,) = pair.run([best], _CHOOSING_SEEDS)
    target = float(np.median(curves[:, round(pair.target_share * _N_EVALUATIONS) :].min(axis=1)))
    target = max(target, 0.25)  # above the accuracy of an initial model
    fastest = pair.search(lambda curves: np.log(np.minimum(measure_times(curves, target), 2)))
    timed, timed_runs = pair.tune(target)
    times = np.median(measure_times(pair.run([fastest, timed], _MEASURING_SEEDS), target), axis=1)
    return Gap(100 * (finals[0] - finals[1]), times[1] / times[0], final_runs, timed_runs)
