"""Randomly drawn settings on which `compare`, with its defaults, is held against brute force."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from scipy.stats import binom

import asgrad as ag
from support.brute_force import STEPSIZES, Best, BruteForce

TIME_FACTOR = 1.5
"""A time agrees with brute force within this factor."""
WINNER_FACTOR = 1.25
"""A winner is wrong if brute force puts it behind by more than this factor."""
_PLATEAU = 0.005  # share of the descent; on a flat curve, more time changes nothing
_N_SAMPLES = 160
_MAX_GRADIENTS = 12_000  # per run of a linear model, so that a setting takes seconds
_LUCK = 1.15  # of tuning, which the interval of a time does not include
_FIXED_TIMES = ("linear", "stragglers:share=0.25,slowdown=8", "stragglers:share=0.5")
_TIMES = (*_FIXED_TIMES, "exponential", "gamma:scale=sqrt")
_RANGES = {
    "rennala": ("batch", (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 96)),
    "buffered": ("size", (1, 2, 3, 4, 6, 8, 12, 18, 24)),
    "ringmaster": ("max_delay", (1, 2, 3, 4, 6, 8, 16, 32, 96)),
    "ssp": ("staleness", (0, 1, 2, 3, 6, 12, 24, 48, 144, 432)),
}
"""These include the values that tuning reaches by extending its ranges."""
_CLIENT_RATES = 2.0 ** np.arange(-6, 4.1, 0.5)
LINEAR, NETWORK, FEDERATED = "linear models", "networks", "federated methods"
QUIET = "linear models at batch size 32"


@dataclass
class Setting:
    """The arguments of one comparison."""

    seed: int
    search: BruteForce
    methods: dict[str, list[str]]
    """By method as `compare` gets it, the recipes that brute force tries."""
    target: float | str | None
    """None if final values are ranked."""
    multiple: int
    """The budget over the time that `sync` needs."""
    kind: str

    def compare(self, **changes):
        """Return the comparison, with `changes` to its arguments."""
        arguments = {
            "problem": self.search.problem,
            "times": self.search.times,
            "methods": list(self.methods),
            "metric": self.search.metric,
            "target": self.target,
            "until_time": self.search.budget,
            "seed": self.seed,
            "tune_momentum": False,  # as in the brute force
            "threads": 1,
            "force": True,
        }
        return ag.compare(**arguments | changes)

    def __str__(self):
        search = self.search
        return (
            f"{self.seed}: {search.problem!r}\n  {search.times}; {search.metric}, target "
            f"{self.target}; budget {search.budget:.4g} s ({self.multiple} times the need)"
        )


class Row(NamedTuple):
    """The result of one method by `compare` and by brute force."""

    reported: Best
    reference: Best
    agrees: bool
    is_behind: bool
    """Whether naming it the winner would be wrong."""


class Interval(NamedTuple):
    """A printed speed-up, and the median ratio of the times of brute force."""

    pair: tuple[str, str]
    speedup: ag.experiments.Speedup
    truth: float

    def covers(self, name="interval"):
        low, high = getattr(self.speedup, name)
        return low <= self.truth <= high


@dataclass
class Finding:
    """The result of auditing one setting."""

    setting: Setting
    rows: dict[str, Row]
    winner: str | None
    moved: list[str]
    """The methods whose time changes by more than its noise if the budget is 2% shorter."""
    intervals: list[Interval]

    @property
    def agrees(self):
        return all(row.agrees for row in self.rows.values()) and not self.moved

    @property
    def has_wrong_winner(self):
        return self.winner is not None and self.rows[self.winner].is_behind

    def __str__(self):
        lines = [str(self.setting)]
        for row in self.rows.values():
            cells = [f"{b.value:9.4g} {b.recipe:28} γ={b.stepsize:<8.3g}" for b in row[:2]]
            lines.append(f"  {'ok  ' if row.agrees else 'FAIL'}{' | brute force'.join(cells)}")
        lines += [f"  FAIL: a 2% shorter budget moves {method}" for method in self.moved]
        for each in self.intervals:
            text = f"{' over '.join(each.pair)}: {each.speedup} | brute force {each.truth:.3g}"
            lines.append(f"  {'ok  ' if each.covers() else 'MISS'} {text}")
        lines.append(f"  winner: {self.winner}{' (WRONG)' * self.has_wrong_winner}")
        return "\n".join(lines)


def draw_setting(seed, kind=None):
    """Return a problem, workers, three methods, a goal and a budget, all drawn from `seed`.

    The `kind` NETWORK or QUIET restricts the problem, and makes the goal a time.
    """
    rng = np.random.default_rng(seed)
    goal = _pick(rng, ("loss", "loss", "accuracy", "default", "final"))
    goal = "loss" if kind and goal == "final" else goal
    problem = _draw_problem(rng, goal == "accuracy" or kind == NETWORK, kind)
    times = _pick(rng, _TIMES)
    metric = "accuracy" if goal == "accuracy" else "loss"
    optimizer = _pick(rng, ("", "", "", "+adam"))
    methods = {name: [name] for name in ("sync", f"pure{optimizer}")}
    name = _pick(rng, tuple(_RANGES))
    parameter, values = _RANGES[name]
    methods[name + optimizer] = [f"{name}:{parameter}={value}{optimizer}" for value in values]
    level, need = _find_need(problem, times, metric, _pick(rng, (0.1, 0.2)))
    n_jobs = ag.simulate("pure", times, n_workers=problem.n_workers, until_time=need).n_steps
    kind = NETWORK if isinstance(problem, ag.problems.Perceptron) else kind or LINEAR
    cost = n_jobs * {NETWORK: 20, QUIET: 6}.get(kind, 1)
    multiple = _pick(rng, (2, 6) if goal == "final" else (2, 6, 20, 100))
    multiple = min(multiple, max(2, _MAX_GRADIENTS // cost))
    target = {"default": "auto", "final": None}.get(goal, level)
    budget = multiple * need
    if times in _FIXED_TIMES:  # 60 even evaluations would all follow a job of the slowest worker
        unit = 60 * ag.simulate("sync", times, n_workers=problem.n_workers, steps=1).step_times[0]
        budget = float(unit * max(round(budget / unit), 1))
    search = BruteForce(problem, times, metric, budget)
    return Setting(seed, search, methods, target, round(budget / need), kind)


def draw_federated_setting(seed):
    """Return a setting with FedAvg, FedBuff and `sync`. The clients' rates are √2 apart."""
    rng = np.random.default_rng(seed)
    problem, times = _draw_problem(rng, classifies=True), _pick(rng, _TIMES)
    names = "fedavg:local_steps=3,concurrency=3", "fedbuff:size=2,local_steps=3"
    methods = {name: [f"{name},local_stepsize={x}" for x in _CLIENT_RATES] for name in names}
    target, need = _find_need(problem, times, "loss", 0.1)
    search = BruteForce(problem, times, "loss", 6 * need)
    return Setting(seed, search, {"sync": ["sync"]} | methods, target, 6, FEDERATED)


def _pick(rng, options):
    return options[rng.integers(len(options))]


def _draw_problem(rng, classifies, kind=None):
    dim = _pick(rng, (4, 8))
    features = rng.normal(size=(_N_SAMPLES, dim)) * np.geomspace(1, _pick(rng, (0.1, 0.25)), dim)
    scores = features @ (rng.choice([-1, 1], dim) / features.std(axis=0)) / math.sqrt(dim)
    options = {"n_workers": _pick(rng, (4, 6, 8)), "batch": _pick(rng, (2, 8))}
    if kind == QUIET:
        options = {"n_workers": 4, "batch": 32}
    if not classifies and rng.random() < 0.4:
        targets = scores + 0.3 * rng.normal(size=_N_SAMPLES)
        split = _pick(rng, ("shared", "shuffled", "label"))
        return ag.problems.LeastSquares(features, targets, split=split, **options)
    labels = (3 * scores + rng.logistic(size=_N_SAMPLES) > 0).astype(int)
    options["split"] = _pick(rng, ("shared", "shuffled", "dirichlet"))
    if options["split"] == "dirichlet":
        options["alpha"] = 2.0
    if (rng.random() < 0.25 and kind != QUIET) or kind == NETWORK:
        return ag.problems.Perceptron(features, labels, hidden=(6,), **options)
    return ag.problems.Logistic(features, labels, **options)


def _find_need(problem, times, metric, remaining):
    """Return a target and the time in which tuned `sync` reaches it.

    The target leaves the share `remaining` of what `sync` gains in 40 steps.
    """
    budget = ag.simulate("sync", times, n_workers=problem.n_workers, steps=40).step_times[-1]
    pilot = BruteForce(problem, times, metric, float(budget), playoff_seeds=range(0))
    runs = [pilot.run("sync", STEPSIZES, seed, True)[1] for seed in range(3)]
    floor = np.mean([np.median(costs[-20:], axis=0).min() for costs in runs])
    start = -0.5 if metric == "accuracy" else runs[0][0, 0]  # guessing gets half of the labels
    start = min(start, runs[0][0, 0])
    target = float(f"{pilot.sign * (floor + remaining * (start - floor)):.4g}")
    return target, min(pilot.budget, pilot.find_fastest(["sync"], target).value)


def audit(setting):
    """Run `compare` and brute force on `setting`, and return the `Finding`."""
    comparison = setting.compare()
    (ranking,) = comparison.rankings
    outcomes = [ranking.outcomes[method] for method in setting.methods]
    recipes = {tuned.method: tuned.recipe for tuned in comparison.tuning.settings}
    judge = _judge_finals if setting.target is None else _judge_times
    rows = dict(judge(setting, outcomes, recipes))
    moved, intervals = [], []
    if setting.target is not None:
        intervals = list(_judge_intervals(ranking, rows))
        budget = 0.98 * setting.search.budget
        shorter = setting.compare(until_time=budget, target=outcomes[0].target).rankings[0]
        moved = [o.method for o in outcomes if has_moved(o, shorter.outcomes[o.method], budget)]
    return Finding(setting, rows, ranking.winner, moved, intervals)


def _judge_intervals(ranking, rows):
    """Yield the printed speed-ups: over the baseline, and of a winner over the runner-up.

    There is no true value if brute force misses the target with either method on most seeds.
    """
    names = [method for method, outcome in ranking.outcomes.items() if not outcome.same_as]
    pairs = [(method, ranking.baseline) for method in names if method != ranking.baseline]
    if ranking.winner and ranking.baseline not in names[:2]:
        pairs.append(tuple(names[:2]))
    for pair in pairs:
        first, second = (rows[method].reference for method in pair)
        if first.value + second.value < math.inf:
            with np.errstate(invalid="ignore"):  # both missed
                truth = np.nanmedian(np.divide(second.by_seed, first.by_seed))
            yield Interval(pair, ranking.speedup(*pair), truth)


def has_moved(first, second, budget):
    """Return True if the 95% intervals of two median times are further apart than tuning explains.

    A miss counts as the `budget`.
    """
    intervals = []
    for outcome in first, second:
        times = np.sort(np.minimum(outcome.all_times, budget))
        rank = int(binom.ppf(0.025, times.size, 0.5))
        intervals.append((times[rank - 1], times[-rank]))
    lows, highs = zip(*intervals, strict=True)
    return max(lows) > _LUCK * min(highs)


def _judge_times(setting, outcomes, recipes):
    """Yield each method and its row. A miss counts as the whole budget."""
    search = setting.search
    references = [search.find_fastest(setting.methods[o.method], o.target) for o in outcomes]
    fastest = min(reference.value for reference in references)
    for outcome, reference in zip(outcomes, references, strict=True):
        reported = Best(recipes[outcome.method], outcome.stepsize, outcome.median_time)
        ratio = min(reported.value, search.budget) / min(reference.value, search.budget)
        agrees = 1 / TIME_FACTOR <= ratio <= TIME_FACTOR and not math.isnan(outcome.target)
        is_behind = reference.value > WINNER_FACTOR * fastest
        yield outcome.method, Row(reported, reference, agrees, is_behind)


def _judge_finals(setting, outcomes, recipes):
    """Yield each method and its row, with the factors on times applied to the budget.

    A final loss may differ from that of brute force by as much as brute force loses with a shorter
    budget. Both are measured on the same seeds, because each partition has its own optimum.
    """

    def find(outcome, factor):
        candidates = setting.methods[outcome.method]
        return setting.search.find_lowest(candidates, outcome.seeds, 1 / factor)

    for outcome in outcomes:
        final = float(np.median(outcome.finals["loss"]))
        reported = Best(recipes[outcome.method], outcome.stepsize, final)
        reference = find(outcome, 1)
        descent = outcome.scenario.start["loss"] - reference.value
        allowed = max(find(outcome, TIME_FACTOR).value - reference.value, _PLATEAU * descent)
        # On a noisy plateau, even the winner's own clone can be lower earlier than at the end.
        others = [other for other in outcomes if other is not outcome]
        rival = min(max(find(other, f).value for f in (1, WINNER_FACTOR)) for other in others)
        agrees = abs(final - reference.value) <= allowed
        is_behind = rival < reference.value - _PLATEAU * descent
        yield outcome.method, Row(reported, reference, agrees, is_behind)
