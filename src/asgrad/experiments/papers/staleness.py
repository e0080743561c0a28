"""The staleness-adaptive stepsizes of Bäckström et al. against a constant stepsize."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.harness.virtual_threads import JOB_TIMES
from asgrad.experiments.papers.verdict import Verdict

_TIMES = {"similar delays": JOB_TIMES, "geometric delays": "exponential:scale=1"}


@dataclass(frozen=True)
class AdaptiveStepsizes(TunedExperiment):
    """MindTheStep, TAIL-τ and the rule 1/(τ + 1) versus a constant stepsize.

    Parameters
    ----------
    steps : int
        Number of steps per run.
    n_workers : int
        Number of workers. The mean delay is one less.
    momentum : float
        The implicit momentum at which MindTheStep's rule for geometric delays aims.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 6000
    n_workers: int = 16
    momentum: float = 0.9

    name: ClassVar[str] = "staleness"
    reference: ClassVar[str] = "MindTheStep; ASAP.SGD, ICML 2022"
    based_on: ClassVar[str] = "abstract"
    note: ClassVar[str] = (
        "based on the abstract of ASAP.SGD, and on code; the claims and the setup are ours"
    )
    plotted: ClassVar[str] = "step"
    _setting: ClassVar[str] = (
        "{n_workers} asynchronous workers train a perceptron on {data} under similar or geometric "
        "delays, with TAIL-τ, MindTheStep and two baselines."
    )

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of the two scenarios: similar and geometrically distributed delays."""
        return tuple(_TIMES)

    @property
    def systems(self) -> dict[str, str]:
        """The recipe of each stepsize rule, by label."""
        return {
            "constant": "pure",
            "MindTheStep": "pure+mind-the-step",
            "TAIL-τ": "pure+tail",
            "inverse": "pure+polynomial:power=1",
        }

    def initial_grid(self, system: str) -> list[float]:
        """Return the first stepsizes to try for the rule `system`.

        They are scaled so that all rules take equally large steps at the mean delay.
        """
        scale = 4 if system == "inverse" else 4 / self.n_workers
        return [scale * stepsize for stepsize in super().initial_grid(system)]

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the stepsize rule of `case` on `data`; evaluate at the fractions `marks`."""
        problem = make_perceptron(
            data, self.rows, hidden=(32,), n_workers=self.n_workers, batch=16, seed=case.seed
        )
        recipe, times = self.systems[case.system], _TIMES[case.scenario]
        if (case.system, case.scenario) == ("MindTheStep", "geometric delays"):
            recipe += f":momentum={self.momentum}"  # the default rule assumes Poisson delays
        return simulate_and_evaluate(problem, case, recipe, times, marks, steps=self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` that MindTheStep and TAIL-τ are faster and reach a lower loss."""
        return [
            outcomes.check_faster("MindTheStep is faster", "MindTheStep", "constant"),
            outcomes.check_lower("MindTheStep ends lower", "MindTheStep", "constant"),
            outcomes.check_faster("TAIL-τ is faster", "TAIL-τ", "constant"),
            outcomes.check_lower("TAIL-τ ends lower", "TAIL-τ", "constant"),
            outcomes.check_lower("TAIL-τ ends lower than a fixed rule", "TAIL-τ", "inverse"),
        ]
