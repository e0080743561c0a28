"""LAP-SGD, LPP-SGD and FSGDLA (Chatterjee et al.) against minibatch SGD and local SGD."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import run_scheme, simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.harness.virtual_threads import GAMMA_SHAPE, JOB_TIMES
from asgrad.experiments.papers.verdict import Verdict

_THREADS = 16
# A job of four local steps takes four times one draw. This shape makes it a sum of four draws.
_LOCAL_TIMES = f"gamma:scale=1,k={4 * GAMMA_SHAPE}"
_SPLITS = {"IID": "shuffled", "non-IID": "label"}


@dataclass(frozen=True)
class LocalAsynchrony(TunedExperiment):
    """LAP-SGD, LPP-SGD and FSGDLA versus minibatch and local SGD, on four groups of four threads.

    Parameters
    ----------
    until_time : float
        Length of a run, in units of the mean time of a full gradient.
    latency : float
        Duration of one averaging, in the same unit.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    until_time: float = 1000.0
    latency: float = 1.0

    name: ClassVar[str] = "local-asynchrony"
    reference: ClassVar[str] = "arXiv 2203.06638; FSGDLA, ICDCS 2024"
    based_on: ClassVar[str] = "code"
    note: ClassVar[str] = (
        "not based on the full texts; the claims and FSGDLA's client sampling are ours, and time "
        "is virtual and counts multiplications"
    )
    axis: ClassVar[str] = "time"
    _setting: ClassVar[str] = (
        "Four groups of four simulated threads train a perceptron on IID or label-sorted shards "
        "of {data}."
    )

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of the two scenarios: IID and non-IID data."""
        return tuple(_SPLITS)

    @property
    def systems(self) -> dict[str, str]:
        """The recipe or shared-memory scheme of each method, by label.

        All but minibatch SGD average their models about every 4 virtual seconds.
        """
        return {
            "minibatch SGD": "sync",
            "local SGD": "sync+local-steps:n=4,stepsize={stepsize!r}",
            "LAP-SGD": "lap:groups=4",
            "LPP-SGD": "lpp:groups=4",
            "FSGDLA": "fsgdla:groups=4,sampled=2",
        }

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True if `system` is a shared-memory scheme, in any `scenario`."""
        return not self.systems[system].startswith("sync")

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the method of `case` on `data`; evaluate at the run's fractions `marks`."""
        options = {"n_workers": _THREADS, "split": _SPLITS[case.scenario], "seed": case.seed}
        problem = make_perceptron(data, self.rows, hidden=(32, 32, 32), batch=16, **options)
        spec, end = self.systems[case.system].format(stepsize=case.stepsize), self.until_time
        if spec.startswith("sync"):
            times = _LOCAL_TIMES if case.system == "local SGD" else JOB_TIMES
            times += f"+links:latency={self.latency / 2:.12f}"  # up and down
            return simulate_and_evaluate(problem, case, spec, times, marks, until_time=end)
        return run_scheme(problem, case, spec, marks, end, self.latency)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` what local asynchrony, partial gradients and sampling each gain."""
        return [
            outcomes.check_faster(f"{system} is faster than {baseline}", system, baseline)
            for system, baseline in (
                ("LAP-SGD", "minibatch SGD"),
                ("LAP-SGD", "local SGD"),
                ("LPP-SGD", "LAP-SGD"),
                ("FSGDLA", "local SGD"),
            )
        ]
