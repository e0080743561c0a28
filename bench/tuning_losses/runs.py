"""The loss curves of any candidate in one setting, each computed on first use."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.plan_builder import make_plan
from asgrad.experiments.comparison.replays.executor import ReplayChunk, replay_chunk
from asgrad.experiments.comparison.running.simulation import Simulator, center_grids
from asgrad.experiments.comparison.settings import ComparisonSettings
from asgrad.experiments.comparison.tuning.halving import Candidate
from asgrad.experiments.comparison.tuning.scores import RunScore, score_run
from asgrad.experiments.statistics import window_median


class Runs:
    """Replays the one method of `setting` as `compare` does, and scores it by the same rule."""

    def __init__(self, setting: dict[str, Any]) -> None:
        self.plan = center_grids(make_plan(ComparisonSettings(**setting), {}), {}, True)
        self.space = self.plan.get_parameters("", self.plan.recipes[0])
        self._simulator = Simulator(self.plan, True)
        self._problems: dict[int, Any] = {}
        self._runs: dict[tuple[Candidate, int], tuple[RunScore, np.ndarray]] = {}

    def compute(self, candidates: Iterable[Candidate], seeds: Sequence[int]) -> None:
        """Run those of `candidates` that have not run on `seeds` yet."""
        plan, candidates = self.plan, set(candidates)
        for seed in seeds:
            if seed not in self._problems:
                self._problems[seed] = plan.draw_problem("", seed)
            new = [c for c in candidates if (c, seed) not in self._runs]
            for value in {c.value for c in new}:
                recipe = self.space.get_recipe(value)
                rates = np.sort([c.stepsize for c in new if c.value == value])
                trace = self._simulator.get("", recipe, seed, plan.horizon)
                key = Key("", recipe.label, seed)
                chunk = ReplayChunk(key, trace, recipe, seed, rates, plan.horizon, force=True)
                result = replay_chunk(chunk, self._problems[seed])
                for lane, rate in enumerate(rates.tolist()):
                    score = score_run(plan.rule, plan.scenarios[0], result, lane)
                    self._runs[Candidate(value, rate), seed] = score, result.loss[:, lane]

    def get_score(self, candidate: Candidate, seeds: Sequence[int]) -> float:
        """Return the median time to the target, or without a target, the median final loss."""
        self.compute([candidate], seeds)
        scores = [self._runs[candidate, seed][0] for seed in seeds]
        values = [score.time if self.plan.rule.by_time else score.final for score in scores]
        return float(np.median([math.inf if math.isnan(value) else value for value in values]))

    def get_curve(self, candidate: Candidate, seeds: Sequence[int]) -> np.ndarray:
        """Return the median final loss for each budget that ends with an evaluation."""
        self.compute([candidate], seeds)
        curves = np.stack([self._runs[candidate, seed][1] for seed in seeds], axis=1)
        curves = np.nan_to_num(curves, nan=1e30, posinf=1e30)
        ends = range(1, len(curves) + 1)
        return np.median([window_median(curves[:n], self.plan.rule.window) for n in ends], axis=1)
