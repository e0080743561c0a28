"""Comparison of the AsGrad authors' published scheduling loop with the paper's algorithms."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._display.curves import common_curves
from asgrad.engine.replay import Result, replay
from asgrad.experiments import Comparison
from asgrad.experiments.papers.asgrad import NOTEBOOK_GRID, PAPER, logistic
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion, Curve
from asgrad.experiments.papers.harness.final_values import (
    TAIL_RULE,
    final_values,
    made_progress,
    tail_median,
    tuned_scores,
)
from asgrad.experiments.papers.published import published
from asgrad.experiments.papers.verdict import MIN_FACTOR, OURS, check, judge

_SCENARIO = "fixed"
_TIMES = np.arange(1.0, 11.0)


@dataclass(frozen=True)
class AsgradCode(ComparisonExperiment):
    """The scheduling loop of AsGrad's published code versus the paper's algorithms.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    seeds : int
        Number of seeds.
    """

    steps: int = 5000
    evaluations: int = 250
    seeds: int = 20

    name: ClassVar[str] = "asgrad-code"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"
    note: ClassVar[str] = (
        "the published loop is our reimplementation, asgrad.experiments.papers.published"
    )
    _setting: ClassVar[str] = (
        "Ten workers that need 1 to 10 s per job train logistic regression on their own shards of "
        "{data}, scheduled by the authors' loop or by the paper's algorithms."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare` that run the paper's algorithms on `data`."""
        return {
            "problem": {_SCENARIO: logistic(data, x0="ones")},
            "times": "linear",
            "methods": ["random", "shuffled"],
            "stepsizes": NOTEBOOK_GRID,
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check whether the authors' loop finishes, and whether it converges like the algorithms.

        For the second check, the loop is modified so that queued jobs start at once.
        """
        verdicts, curves = [], {}
        for method in question["methods"]:
            runs = [
                self._replay_published(method, question, s) for s in self.seed_range(self.seeds)
            ]
            ratio = Estimate.from_ratios(
                tuned_scores(runs, tail_median), final_values(found, _SCENARIO, method, "steps")
            )
            checks = check(
                "final ‖∇f‖, loop / algorithm", ratio, at_least=1 / MIN_FACTOR, at_most=MIN_FACTOR,
                valid=made_progress(found, [method]),
            )  # fmt: skip
            claim = f"with working queues, the {method} loop matches the algorithm"
            verdicts.append(judge(claim, checks, TAIL_RULE, source=OURS))
            best = runs[0].stepsizes[np.nanargmin(np.median(list(map(tail_median, runs)), axis=0))]
            curves[f"{method}, published, with working queues"] = Curve(
                *(common_curves(runs, best, "gradient_norm", axis) for axis in ("steps", "times"))
            )
        return Conclusion(verdicts, {_SCENARIO: curves})

    def _replay_published(self, method: str, question: dict[str, Any], seed: int) -> Result:
        """Return a replay of the published loop, modified so that queued jobs start at once."""
        trace = published(method, _TIMES, self.steps, seed, queues_move=True)
        return replay(
            trace,
            question["problem"][_SCENARIO],
            question["stepsizes"],
            recipe="constant",
            evaluations=self.evaluations,
        )
