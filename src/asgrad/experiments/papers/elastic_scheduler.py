"""The elastic scheduler of Nadiradze et al. (arXiv 2001.05918) against synchronous SGD."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.verdict import Verdict
from asgrad.training.elastic.layers import Layers
from asgrad.training.elastic.simulation import schedule

_EXCHANGE_SECONDS = {"fast network": 0.5, "slow network": 3.0}  # both passes take 3 s together


@dataclass(frozen=True)
class ElasticScheduler(TunedExperiment):
    """Norm-bounded and variance-bounded scheduling versus synchronous SGD on four workers.

    Parameters
    ----------
    steps : int
        Number of rounds.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 400

    name: ClassVar[str] = "elastic-scheduler"
    reference: ClassVar[str] = "arXiv 2001.05918"
    based_on: ClassVar[str] = "code"
    note: ClassVar[str] = "based on code, not the paper; the claims and the setup are ours"
    evaluations: ClassVar[int] = 25
    _setting: ClassVar[str] = (
        "Four simulated workers train a perceptron on {data} with the scheduler of the paper's "
        "AAAI 2021 version, on a fast and a slow network."
    )

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of the two scenarios: a fast and a slow network."""
        return tuple(_EXCHANGE_SECONDS)

    @property
    def systems(self) -> dict[str, str]:
        """The scheduling rules. The synchronous one also overlaps exchanges with computation."""
        return {
            "synchronous": "norm-bounded:beta=1",
            "norm-bounded": "norm-bounded:beta=0.5",
            "variance-bounded": "variance-bounded",
        }

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the scheduling rule of `case` on `data`; evaluate at the fractions `marks`."""
        problem = make_perceptron(data, self.rows, hidden=(32, 32), n_workers=4, seed=case.seed)
        run = schedule(
            problem,
            case.stepsize,
            self.systems[case.system],
            layers=Layers(forward=1.0, backward=2.0, exchange=_EXCHANGE_SECONDS[case.scenario]),
            steps=self.steps,
            times="gamma:scale=1,k=100",
            evaluations=self.evaluations,
            seed=case.seed,
        )
        columns = {"time": run.times, "step": run.steps, "loss": run.loss, "accuracy": run.accuracy}
        indices = np.round(marks * (run.steps.size - 1)).astype(int)
        return [{name: values[index] for name, values in columns.items()} for index in indices]

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` that each rule matches synchronous SGD per round and is faster."""
        return [
            check(claim.format(rule), rule, "synchronous")
            for rule in ("norm-bounded", "variance-bounded")
            for check, claim in (
                (outcomes.check_matches, "{} loses nothing per round"),
                (outcomes.check_faster, "{} is faster"),
            )
        ]
