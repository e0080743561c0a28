"""Mishchenko, Bach, Even, Woodworth (arXiv 2206.07638): least squares on 40 workers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import CLEARLY, ends_lower
from asgrad.problems import LeastSquares
from asgrad.times import Exponential, Fixed


@dataclass(frozen=True)
class MishchenkoLeastSquares(Compared):
    """Least squares on 40 workers: minibatch SGD, a constant and a delay-adaptive stepsize.

    Data, batch and number of gradients are those of the authors' notebook, which ran on real
    processes; here the times of jobs are exponential, or one worker is 100 times slower.

    Parameters
    ----------
    until_time : float
        Seconds; the mean of a job is one.
    seeds : int
    rows, dim, batch, n_workers : int
    """

    until_time: float = 800.0
    seeds: int = 3
    rows: int = 10_000
    dim: int = 400
    batch: int = 256
    n_workers: int = 40

    name: ClassVar[str] = "mishchenko"
    reference: ClassVar[str] = "arXiv 2206.07638"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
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
            "best": "loss",
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge who is lower at equal time."""
        constant, adaptive = question["methods"][1:]
        claims = {
            "asynchronous SGD beats minibatch SGD": ("sync", constant, CLEARLY),
            "a delay-adaptive stepsize does no worse than a constant one": (
                constant, adaptive, 1 / CLEARLY,
            ),
            "a delay-adaptive stepsize does better than a constant one": (
                constant, adaptive, CLEARLY,
            ),
        }  # fmt: skip
        return Conclusion(
            [ends_lower(found, claim, *said, axes=["times"]) for claim, said in claims.items()]
        )
