"""The best settings of a method, which stand for perfect tuning."""

from __future__ import annotations

import math
from itertools import product

import numpy as np

from asgrad.recipes import Recipe
from bench.error_rates.bank import Bank, Choice
from bench.error_rates.simulator import Variant, parse_recipe

_ROUNDS = {8: 12, 32: 5, 128: 2}  # the seeds of a round, and the most variants that survive it
_OFFSETS = range(-8, 8)  # the levels around a variant's center


def find_best(bank: Bank, given: Recipe, tuned: list[Choice]) -> Choice:
    """Return the choice with the lowest median time on all seeds of the bank.

    Learning rates are 2^(1/4) apart, or 2^(1/8) if the times vary little between seeds. The `tuned`
    choices and their variants compete too, because the tuner can leave the listed values.
    """

    def get_median(choice: Choice) -> float:
        return np.median(bank.get_times(choice))

    variants = sorted({*_list_variants(bank, given), *(choice.variant for choice in tuned)})
    best = min([*_race(bank, variants), *tuned], key=get_median)
    low, high = np.quantile(bank.get_times(best), [0.25, 0.75], method="lower")
    offsets = [0, -0.5, 0.5] if high < 1.2 * low else [0]
    return min((Choice(best.variant, best.level + offset) for offset in offsets), key=get_median)


def _list_variants(bank: Bank, given: Recipe) -> list[Variant]:
    """Return all combinations of the listed parameter values and the smaller powers of two."""
    space = bank.plan.get_parameters("", given)
    axes = [
        sorted({*span.values, *(2**i for i in range(10) if 2**i < max(span.values))})
        for span in space.ranges
    ]
    labels = [space.get_recipe(values).label for values in space._keep_valid(list(product(*axes)))]
    return sorted(
        {parse_recipe(label, bank.simulator.setting.problem.n_workers) for label in labels}
    )


def _race(bank: Bank, variants: list[Variant]) -> list[Choice]:
    """Return the choices whose median's interval never lies above that of another choice."""
    alive = [Choice(v, bank.find_center(v) + offset) for v in variants for offset in _OFFSETS]
    for n_seeds, n_variants in _ROUNDS.items():
        times = {choice: np.sort(bank.get_times(choice, n_seeds)) for choice in alive}
        rank = int(n_seeds / 2 - math.sqrt(n_seeds))  # two standard errors below the median
        limit = min(each[-1 - rank] for each in times.values())
        alive = [c for c in alive if math.inf > times[c][rank] <= limit] or alive[:1]
        ranked = sorted(zip((np.median(times[c]) for c in alive), alive, strict=True))
        leaders = list(dict.fromkeys(choice.variant for _, choice in ranked))[:n_variants]
        alive = [choice for choice in alive if choice.variant in leaders]
    return alive
