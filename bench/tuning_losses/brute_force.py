"""The best settings of a method: a wide grid, and then a climb from several of its points."""

from __future__ import annotations

import math
from functools import partial
from itertools import product

from asgrad.experiments.comparison.tuning.halving import Candidate
from asgrad.experiments.comparison.variants.parameters import Values
from bench.tuning_losses.runs import Runs

_SEEDS = range(500, 512)
_N_STARTS, _N_FINALISTS = 8, 2


def list_grid(runs: Runs) -> list[Candidate]:
    """Return all combinations of rates a factor of 4 apart, and of a wide set of values."""
    space, axes = runs.space, []
    rates = runs.plan.initial_grid("", space.recipe).tolist()
    for index, span in enumerate(space.ranges):
        if index == space.client_rate_index:
            axes.append([space.middle[index] * 4.0**k for k in range(-1, 4)])
            rates = [4.0**k for k in range(-5, 2)]
        else:
            limits = [limit for limit in (span.minimum, span.maximum) if limit is not None]
            axes.append(sorted({*span.values, *limits}))
    return [Candidate(v, rate) for v in space._keep_valid(product(*axes)) for rate in rates]


def choose_target(runs: Runs) -> float:
    """Return the loss that the third best point of the grid reaches with half the budget."""
    grid, seeds = list_grid(runs), _SEEDS[:1]
    runs.compute(grid, seeds)
    middle = runs.plan.horizon.evaluations // 2
    return float(f"{sorted(runs.get_curve(c, seeds)[middle:].max() for c in grid)[2]:.3g}")


def find_best(runs: Runs) -> Candidate:
    """Climb in steps of 2 on three seeds, and from the better end in steps of √2 on twelve."""
    starts = _rank(runs, _rank(runs, list_grid(runs), 1)[:_N_STARTS], 3)[:_N_FINALISTS]
    ends = [_climb(runs, start, 2.0, 3) for start in starts]
    return _climb(runs, _rank(runs, ends, len(_SEEDS))[0], math.sqrt(2), len(_SEEDS))


def _rank(runs: Runs, candidates: list[Candidate], n_seeds: int) -> list[Candidate]:
    runs.compute(candidates, _SEEDS[:n_seeds])
    return sorted(candidates, key=partial(runs.get_score, seeds=_SEEDS[:n_seeds]))


def _climb(runs: Runs, best: Candidate, step: float, n_seeds: int) -> Candidate:
    """Move while a neighbor is better. Only the better half of them gets more than three seeds."""
    while True:
        rates = [float(f"{best.stepsize * step**k:.12g}") for k in (-1, 0, 1)]
        near = [Candidate(v, rate) for v in _list_near(runs, best.value, step) for rate in rates]
        leader = _rank(runs, [best, *_rank(runs, near, 3)[: len(near) // 2]], n_seeds)[0]
        if leader == best:
            return best
        best = leader


def _list_near(runs: Runs, center: Values, step: float) -> list[Values]:
    """Return `center`, also with each other momentum, and with one value times or over `step`."""
    space, near = runs.space, [center]
    for index, (span, old) in enumerate(zip(space.ranges, center, strict=True)):
        values = span.values
        if not (space.adds_momentum and index == len(center) - 1):
            rounded = (math.floor(old / step), math.ceil(old * step))
            values = rounded if isinstance(old, int) else (old / step, old * step)
            values = [min(max(v, span.minimum or 0), span.maximum or math.inf) for v in values]
        near += [(*center[:index], value, *center[index + 1 :]) for value in values]
    return space._keep_valid(near)
