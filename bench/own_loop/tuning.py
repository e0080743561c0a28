"""Tuning in virtual time, and the time that one tuned worker needs for a given final loss."""

from __future__ import annotations

import math
import statistics
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from bench.own_loop.trial import Trial, get_cached
from bench.own_loop.virtual import emulate
from bench.own_loop.workloads import WORKLOADS

_RATES = [round(m * 10.0**e, 6) for e in range(-4, 0) for m in (1, 1.5, 2, 3, 4.5, 7)]
_MULTIPLES = [2 ** (n / 2) for n in range(-8, 9)]
"""The lengths of the single worker's runs, relative to the run that it is compared with."""
_TUNING_SEEDS = (100, 101)
TUNED = tomllib.loads(Path(__file__).with_name("tuned.toml").read_text("utf-8"))


class Tuner:
    """Emulates trials, and keeps their results in `folder`.

    Unless it `retunes`, the single worker has the learning rates in `TUNED`.
    """

    def __init__(self, folder: Path, retunes: bool = False):
        self._folder = folder
        self._retunes = retunes

    def get_loss(self, trial: Trial) -> float:
        """Return the final test loss in virtual time."""
        return get_cached(self._folder, trial, emulate)["loss"]

    def _score(self, trial: Trial) -> float:
        n_seeds = 2 if trial.workload == "fashion" else 1  # it is cheap, and its loss is noisy
        seeds = _TUNING_SEEDS[:n_seeds]
        return statistics.mean(self.get_loss(replace(trial, seed=seed)) for seed in seeds)

    def _climb(self, trial: Trial, field: str, grid: Sequence[object]) -> Trial:
        """Move `field` along `grid` until neither neighbor is better."""
        index = grid.index(getattr(trial, field))
        for direction in (1, -1):
            while 0 <= index + direction < len(grid):
                other = replace(trial, **{field: grid[index + direction]})
                if self._score(other) >= self._score(trial):
                    break
                trial, index = other, index + direction
        return trial

    def make_grids(self, trial: Trial) -> dict[str, Sequence[object]]:
        """Return the values to try for each field that is tuned."""
        grids: dict[str, Sequence[object]] = {"lr": _RATES}
        if trial.system == "ddp" and trial.compression:
            grids["compression"] = [*(f"powersgd-{2**n}" for n in range(5)), "fp16"]
        if trial.system == "ddp" and (trial.megabits or trial.gigabits):
            grids["local_steps"] = [1, 2, 3, 4, 6, 8]
        if trial.system == "torchft":
            grids["local_steps"] = [4, 8, 16, 32, 64, 128, 256]
            grids["outer_lr"] = [0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8]
            grids["momentum"] = [0.0, 0.3, 0.5, 0.7, 0.9]
        return grids

    def tune(self, trial: Trial) -> Trial:
        """Return the settings at which no change of one setting by one grid point helps."""
        previous = None
        while trial != previous:
            previous = trial
            for field, grid in self.make_grids(trial).items():
                trial = self._climb(trial, field, grid)
        if trial.lr in (_RATES[0], _RATES[-1]):
            raise RuntimeError(f"The best learning rate is at the edge of the grid: {trial}.")
        return trial

    def tune_alone(self, workload: str, seconds: float) -> Trial:
        """Return the single worker with the best learning rate for this budget."""
        known = TUNED["alone"].get(workload, {}).get(f"{seconds:g}")
        trial = Trial(workload, "alone", seconds=seconds, lr=known or WORKLOADS[workload].first_lr)
        return trial if known and not self._retunes else self.tune(trial)

    def list_budgets(self, workload: str, seconds: float) -> list[float]:
        """Return the lengths of the single worker's runs, to compare with a run of `seconds`."""
        return [round(seconds * multiple, 1) for multiple in _MULTIPLES]

    def find_time_alone(self, workload: str, seed: int, loss: float, seconds: float) -> float:
        """Return the budget with which one tuned worker ends at `loss`, interpolated in log time.

        The search starts at `seconds`. It raises rather than extrapolate.
        """
        budgets = self.list_budgets(workload, seconds)

        def get_loss(index: int) -> float:
            if not 0 <= index < len(budgets):
                raise RuntimeError(f"{workload}: no budget of one worker ends at loss {loss:.4f}.")
            return self.get_loss(replace(self.tune_alone(workload, budgets[index]), seed=seed))

        index = min(range(len(budgets)), key=lambda i: abs(budgets[i] - seconds))
        while get_loss(index) <= loss:
            index -= 1
        while get_loss(index + 1) > loss:
            index += 1
        part = (get_loss(index) - loss) / (get_loss(index) - get_loss(index + 1))
        return budgets[index] * math.pow(budgets[index + 1] / budgets[index], part)
