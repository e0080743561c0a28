"""PASSM (Kungurtsev et al., arXiv 1905.11845) against ASSM and synchronous SGD."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import run_scheme, simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.harness.virtual_threads import JOB_TIMES
from asgrad.experiments.papers.verdict import Verdict

_THREADS = 4


@dataclass(frozen=True)
class PartitionedThreads(TunedExperiment):
    """PASSM and PASSM+ versus ASSM and synchronous SGD on four threads, in equal virtual time.

    Parameters
    ----------
    until_time : float
        Length of a run, in units of the mean time of a full gradient.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    until_time: float = 1000.0

    name: ClassVar[str] = "passm"
    reference: ClassVar[str] = "arXiv 1905.11845"
    based_on: ClassVar[str] = "abstract"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims and the setup are ours, and time is "
        "virtual and counts multiplications"
    )
    axis: ClassVar[str] = "time"
    _setting: ClassVar[str] = (
        "Four simulated threads train a shared perceptron on {data}, each updating all of it or "
        "its own block."
    )

    @property
    def systems(self) -> dict[str, str]:
        """The recipe of synchronous SGD and the three shared-memory schemes, by label."""
        return {"sync": "sync", "ASSM": "assm", "PASSM": "passm", "PASSM+": "passm:alternate=true"}

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True if `system` is a shared-memory scheme, in any `scenario`."""
        return system != "sync"

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the method of `case` on `data`; evaluate at the run's fractions `marks`."""
        problem = make_perceptron(
            data, self.rows, hidden=(32, 32, 32), n_workers=_THREADS, batch=16, seed=case.seed
        )
        spec, end = self.systems[case.system], self.until_time
        if case.system == "sync":
            return simulate_and_evaluate(problem, case, spec, JOB_TIMES, marks, until_time=end)
        return run_scheme(problem, case, spec, marks, end)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` the abstract's speedup of 1.2, and whether partial gradients help."""
        return [
            outcomes.check_faster("PASSM is faster than synchronous SGD", "PASSM", "sync", "1.2"),
            outcomes.check_faster("PASSM+ is faster than synchronous SGD", "PASSM+", "sync", "1.2"),
            outcomes.check_matches("PASSM+ loses no accuracy", "PASSM+", "sync"),
            outcomes.check_faster("partial gradients speed up ASSM", "PASSM+", "ASSM"),
        ]
