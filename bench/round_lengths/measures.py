"""The times to the target of one method at its derived round length, and at other lengths."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

import asgrad as ag
from asgrad._base.specs import format_value, parse_value
from asgrad.methods.recipes.round_length import STEPS
from bench.round_lengths.settings import Setting

METHODS = {  # each with the parameter that sets its steps
    "ddp": "accumulate",
    "diloco": "local_steps",
    "streaming-diloco": "local_steps",
    "async-diloco": "local_steps",
    "decoupled": "steps",
}
N_TUNING_RUNS = 20
N_SEEDS = 8  # the first half chooses a length, and the second half judges it
_SELF_PACED = "async-diloco", "decoupled"
_N_FRAGMENTS = 2
_MIN_ROUNDS = 3


class LengthSearch:
    """Tunes the rates and the momentum of `method` at one round length after another.

    A length is the fastest worker's steps between two messages, and whether slower workers take
    proportionally fewer.
    """

    def __init__(self, setting: Setting, method: str):
        self._setting, self._method = setting, method
        self._is_streaming = method == "streaming-diloco"
        self._may_pace = method not in _SELF_PACED and np.ptp(setting.seconds) > 0
        comparison = self._compare(method)
        (tuned,) = comparison.tuning.settings
        values = dict(text.split("=") for text in tuned.parameter.split(","))
        steps = np.ravel(parse_value(values[STEPS])) // (_N_FRAGMENTS if self._is_streaming else 1)
        self._derived = int(steps.max()), bool(np.ptp(steps))
        # A derived overlap that fills the round does not tell how long the exchange is.
        overlap = int(values.get("overlap", 0))
        self._overlap = overlap if overlap < steps.max() else math.ceil(setting.exchange)
        self._times = {self._derived: self._get_times(comparison)}

    def measure(self) -> dict[str, Any]:
        """Return the judged times of the derived length, its best neighbor and the best length."""
        length, is_paced = self._derived
        neighbors = [(math.ceil(length / 2), is_paced), self._derived, (2 * length, is_paced)]
        near = self._choose(neighbors)
        longest = self._setting.goal["until_time"] / _MIN_ROUNDS
        lengths = {math.ceil(length * 2.0**power) for power in range(-2, 3)}
        best = self._choose([*neighbors, *((n, is_paced) for n in sorted(lengths) if n <= longest)])
        if self._may_pace:
            others = [(math.ceil(best[0] * factor), not is_paced) for factor in (0.5, 1, 2)]
            best = self._choose([best, *others])
        while (beyond := self._choose([best, *self._list_beyond(best, longest)])) != best:
            best = beyond
        chosen = {"derived": self._derived, "neighbors": near, "best": best}
        return {
            name: {"length": n, "is_paced": paced, "time": self._judge((n, paced))}
            for name, (n, paced) in chosen.items()
        }

    def _list_beyond(self, length: tuple[int, bool], longest: float) -> list[tuple[int, bool]]:
        """Return a shorter or a longer length if `length` is at that edge of the tried ones."""
        n, is_paced = length
        tried = [other for other, pacing in self._times if pacing == is_paced]
        shorter = [(math.ceil(n / 2), is_paced)] if n == min(tried) else []
        return shorter + ([(2 * n, is_paced)] if n == max(tried) and 2 * n <= longest else [])

    def _choose(self, lengths: list[tuple[int, bool]]) -> tuple[int, bool]:
        for length in lengths:
            if length not in self._times:
                self._times[length] = self._get_times(self._compare(self._spell(*length)))
        return min(lengths, key=lambda each: np.log(self._times[each][: N_SEEDS // 2]).mean())

    def _judge(self, length: tuple[int, bool]) -> float:
        return float(np.exp(np.log(self._times[length][N_SEEDS // 2 :]).mean()))

    def _spell(self, length: int, is_paced: bool) -> str:
        seconds = self._setting.seconds
        steps = np.maximum(np.round(length * seconds.min() / seconds), 1).astype(int)
        steps *= _N_FRAGMENTS if self._is_streaming else 1
        value = format_value(tuple(steps.tolist()) if is_paced else int(steps.max()))
        text = f"{self._method}:{METHODS[self._method]}={value}"
        return f"{text},overlap={min(self._overlap, length)}" if self._is_streaming else text

    def _compare(self, recipe: str) -> Any:
        setting = self._setting
        comparison = ag.compare(
            setting.problem, setting.times, [recipe], **setting.goal, tuning_runs=N_TUNING_RUNS,
            seeds=N_SEEDS, evaluations=40, spacing="quadratic", threads=1, progress=False,
            force=True,
        )  # fmt: skip
        if not comparison.complete:
            raise KeyboardInterrupt
        return comparison

    def _get_times(self, comparison: Any) -> np.ndarray:
        """Return the time of each seed. A miss counts as one and a half budgets."""
        (outcome,) = comparison.outcomes()
        return np.minimum(outcome.times, 1.5 * self._setting.goal["until_time"])
