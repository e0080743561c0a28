"""DeTAG* (Lu and De Sa, JMLR 24(93), 2023): R gossip rounds against an R times larger batch."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.verdict import Verdict

_WORKERS = 16
_BATCH = 4
_STAR = "DeTAG*"
_SPLITS = {"IID": "shuffled", "non-IID": "label"}


@dataclass(frozen=True)
class DetagStarRounds(TunedExperiment):
    """DeTAG* with R gossip rounds per step versus one round with an R times larger batch.

    All methods use equally many samples per step, on a ring of 16 workers. DSGT is DeTAG* with a
    single gossip round. D-PSGD lacks gradient tracking, and sends while it computes.

    Parameters
    ----------
    steps : int
        Number of steps per run.
    rounds : int
        Gradients and gossip rounds per step of DeTAG*, R.
    latency : float
        Duration of one gossip round, in units of the time of one of those gradients.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 1000
    rounds: int = 4
    latency: float = 0.3

    name: ClassVar[str] = "detag-star"
    reference: ClassVar[str] = "Lu and De Sa, JMLR 24(93), 2023"
    note: ClassVar[str] = (
        "the paper describes DeTAG* in words; the update and the claims are ours, and the times "
        "depend on the setting latency"
    )
    _setting: ClassVar[str] = (
        "16 workers on a ring train a perceptron on {data}, with {rounds} gossip rounds per step "
        "or with one round and a larger batch."
    )

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of the two scenarios: IID and non-IID data."""
        return tuple(_SPLITS)

    @property
    def systems(self) -> dict[str, str]:
        """The recipes by label. As in the paper's experiment, gossip is not accelerated."""
        return {
            "large-batch DSGT": "detag-star:weights=half,rounds=1,acceleration=0",
            "large-batch D-PSGD": "d-psgd:weights=half",
            _STAR: f"detag-star:weights=half,rounds={self.rounds},acceleration=0",
        }

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the method of `case` on `data`; evaluate at the run's fractions `marks`."""
        scale = 1 if case.system == _STAR else self.rounds
        options = {"n_workers": _WORKERS, "split": _SPLITS[case.scenario], "seed": case.seed}
        problem = make_perceptron(data, self.rows, hidden=(32,), batch=scale * _BATCH, **options)
        times = f"fixed:scale={scale}+links:latency={self.latency:.12f}"
        recipe = self.systems[case.system]
        return simulate_and_evaluate(problem, case, recipe, times, marks, steps=self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` whether DeTAG* has a lower final loss and time above the target."""
        verdicts = []
        for other in (system for system in self.systems if system != _STAR):
            verdicts += [
                outcomes.check_lower(f"{_STAR} ends lower than {other}", _STAR, other),
                outcomes.check_faster(f"{_STAR} is faster than {other}", _STAR, other),
            ]
        return verdicts
