"""The runs of one setting, each computed on first use and then kept."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from asgrad._base.files import replace_path
from bench.error_rates.simulator import N_LANES, Simulator, Variant

N_SEEDS = 384


class Choice(NamedTuple):
    """A variant with the learning rate 2^(level / 4) / L, where L is the smoothness."""

    variant: Variant
    level: float


class Bank:
    """The full-length runs of any choice on `N_SEEDS` seeds."""

    def __init__(self, simulator: Simulator) -> None:
        self.simulator, self.plan = simulator, simulator.plan
        self._smoothness = self.plan.constants[""].smoothness
        self._centers: dict[Variant, int] = {}
        self._blocks: dict[Choice, np.ndarray] = {}  # by first level; shape (seeds, lanes, 2)

    def save(self, path: Path) -> None:
        """Write all runs so far to the `.npz` file `path`."""
        arrays = {"runs": np.array(list(self._blocks.values()), np.float32)}
        arrays["firsts"] = np.array([(*variant, level) for variant, level in self._blocks])
        arrays["centers"] = np.array([(*each, level) for each, level in self._centers.items()])
        np.savez_compressed(partial := path.with_suffix(".partial.npz"), **arrays)
        replace_path(partial, path)

    def load(self, path: Path) -> None:
        """Read the runs that `save` wrote for the same setting."""
        with np.load(path) as arrays:
            self._centers = {v: int(level) for v, level in _to_choices(arrays["centers"])}
            runs = arrays["runs"].astype(float)
            self._blocks = dict(zip(_to_choices(arrays["firsts"]), runs, strict=True))

    def to_level(self, rate: float) -> float:
        """Return the level of a learning rate, without rounding errors."""
        return round(256 * math.log2(rate * self._smoothness)) / 64

    def to_rates(self, levels: np.ndarray) -> np.ndarray:
        """Return the learning rates of `levels`."""
        return 2 ** (levels / 4) / self._smoothness

    def find_center(self, variant: Variant) -> int:
        """Return the best of 16 levels an octave apart, by five seeds outside the bank."""
        if variant not in self._centers:
            levels, seeds = np.arange(-36, 28, 4), range(10**6, 10**6 + 5)
            rates, horizon = self.to_rates(levels), self.plan.horizon
            runs = [self.simulator.run(variant, rates, seed, horizon) for seed in seeds]
            times, finals = np.median(np.nan_to_num(runs, nan=1e30, posinf=1e30), axis=0).T
            self._centers[variant] = int(levels[np.lexsort((finals, times))[0]])
        return self._centers[variant]

    def get_runs(self, choice: Choice, seeds: Sequence[int]) -> np.ndarray:
        """Return the time and the final value of each seed, with shape (seeds, 2)."""
        variant, level = choice
        # Adjacent levels cost nothing more, and one block holds those around the center.
        lane = int((level - self.find_center(variant) + N_LANES // 2) % N_LANES)
        first = Choice(variant, level - lane)
        if first not in self._blocks:
            self._blocks[first] = np.full((N_SEEDS, N_LANES, 2), np.nan)
        block, indices = self._blocks[first], np.array(seeds, int)
        for seed in indices[np.isnan(block[indices, 0, 0])].tolist():
            rates = self.to_rates(first.level + np.arange(N_LANES))
            block[seed] = self.simulator.run(variant, rates, seed, self.plan.horizon)
        return block[indices, lane]

    def get_times(self, choice: Choice, n_seeds: int = N_SEEDS) -> np.ndarray:
        """Return the times to target on the first `n_seeds`."""
        return self.get_runs(choice, range(n_seeds))[:, 0]


def _to_choices(rows: np.ndarray) -> list[Choice]:
    return [Choice(Variant(*map(int, row[:4]), row[4]), row[5]) for row in rows.tolist()]
