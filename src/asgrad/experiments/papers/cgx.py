"""The bucketed quantization of CGX (Markov et al., arXiv 2111.08617) against full precision."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.verdict import Verdict
from asgrad.methods.recipes import parse_recipe

_WORKERS = 4
_ITEMSIZE = 4


@dataclass(frozen=True)
class CGXQuantization(TunedExperiment):
    """Synchronous SGD with gradients quantized to 4, 2 and 1 bits versus 32 bits, on four workers.

    Parameters
    ----------
    steps : int
        Number of rounds, over which the stepsize decays linearly.
    exchange : float
        Duration of an uncompressed all-reduce, in units of the time of a gradient.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 1000
    exchange: float = 1.0
    stepsizes: tuple[float, ...] = field(default=(0.2, 0.4, 0.8, 1.6), kw_only=True)

    name: ClassVar[str] = "cgx"
    reference: ClassVar[str] = "arXiv 2111.08617"
    based_on: ClassVar[str] = "code"
    note: ClassVar[str] = (
        "based on code, not the paper; the claims are ours; its accuracies are quoted second-hand, "
        "for ResNet-50, ViT and BERT; time is virtual, and quantizing takes none"
    )
    evaluations: ClassVar[int] = 25
    _setting: ClassVar[str] = (
        "Four synchronous workers train a perceptron on {data}, with gradients of 32, 4, 2 or 1 "
        "bits."
    )

    @property
    def systems(self) -> dict[str, str]:
        """The recipes by bit width. As in a compressed all-reduce, the sum is quantized again."""
        return {
            "32 bits": "sync",
            "4 bits": "sync+quantize:bits=4,twice=true",
            "2 bits": "sync+quantize:bits=2,twice=true",
            "2 bits, stochastic": "sync+quantize:bits=2,rounding=stochastic,twice=true",
            "1 bit": "sync+quantize:bits=1,twice=true",
        }

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the bit width of `case` on `data`; evaluate at the run's fractions `marks`."""
        problem = make_perceptron(
            data, self.rows, hidden=(48, 48), n_workers=_WORKERS, seed=case.seed
        )
        recipe = parse_recipe(self.name, f"{self.systems[case.system]}+linear-decay:{self.steps}")
        fitted = recipe.fitted(problem.dim, problem.shapes, _WORKERS)
        share = fitted.code_bytes(problem.dim, _ITEMSIZE) / (problem.dim * _ITEMSIZE)
        times = f"fixed+links:latency={share * self.exchange / 2:.12f}"  # compressed both ways
        return simulate_and_evaluate(problem, case, recipe, times, marks, steps=self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` which bit widths recover the accuracy, and that 4 bits save time."""
        return [
            outcomes.check_matches("4 bits suffice", "4 bits", "32 bits", "−0.6 to +0.1"),
            outcomes.check_faster("4 bits are faster", "4 bits", "32 bits"),
            outcomes.check_matches("2 bits suffice", "2 bits", "32 bits"),
            outcomes.check_matches(
                "2 bits suffice with stochastic rounding", "2 bits, stochastic", "32 bits"
            ),
            outcomes.check_matches("1 bit suffices", "1 bit", "32 bits"),
        ]
