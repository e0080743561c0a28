"""Least squares experiment of Mishchenko, Bach, Even and Woodworth (arXiv 2206.07638)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.experiments.papers.harness.final_values import judge_ends_lower
from asgrad.experiments.papers.verdict import MIN_FACTOR, OURS, PAPER
from asgrad.problems import LeastSquares
from asgrad.times import Exponential, Fixed


@dataclass(frozen=True)
class MishchenkoLeastSquares(ComparisonExperiment):
    """Minibatch versus asynchronous SGD with constant and delay-adaptive stepsizes, 40 workers.

    The data, batch size and number of gradients follow the authors' notebook, which uses real
    processes. Here job times are exponential, or one worker is 100 times slower.

    Parameters
    ----------
    until_time : float
        Run length in virtual seconds. A job takes one second on average.
    seeds : int
        Number of seeds.
    rows, dim : int
        Numbers of samples and features.
    batch : int
        Batch size.
    n_workers : int
        Number of workers.
    """

    until_time: float = 800.0
    seeds: int = 6
    rows: int = 10_000
    dim: int = 400
    batch: int = 256
    n_workers: int = 40

    name: ClassVar[str] = "mishchenko"
    reference: ClassVar[str] = "arXiv 2206.07638"
    _setting: ClassVar[str] = (
        "{n_workers} workers solve a random least squares problem of dimension {dim}, with "
        "exponential job times or one straggler."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} Each column has one model of job times."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare` for the authors' random least squares problem."""
        rng = np.random.default_rng(42)
        features = rng.uniform(size=(self.rows, self.dim)) / np.sqrt(self.dim)
        targets = features @ rng.normal(size=self.dim) + 1e-5 * rng.normal(size=self.rows)
        one_slow = (1.0,) * (self.n_workers - 1) + (100.0,)
        return {
            "problem": LeastSquares(
                features, targets, n_workers=self.n_workers, split="shared", batch=self.batch
            ),
            "times": {"exponential": Exponential(1.0), "one 100 times slower": Fixed(one_slow)},
            "methods": ["sync", "pure", "pure+mishchenko"],
            "stepsizes": np.geomspace(0.1, 7.6, 24),  # the authors' best are 0.43 and 0.19 · 40
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 200,
            "metric": "loss",
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Compare the losses of minibatch, asynchronous and delay-adaptive SGD at equal time."""
        sync, constant, adaptive = question["methods"]
        judge = partial(judge_ends_lower, found, axes=["times"], source=OURS)
        verdicts = [
            judge(
                "asynchronous SGD beats minibatch SGD", sync, constant, source=PAPER, paper="> 1"
            ),
            judge(
                "the delay-adaptive stepsize is no worse",
                constant,
                adaptive,
                at_least=1 / MIN_FACTOR,
            ),
            judge("the delay-adaptive stepsize is better", constant, adaptive),
        ]
        return Conclusion(verdicts)
