"""Error feedback study of Nadiradze et al. (arXiv 2001.05918) on Fashion-MNIST."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.errors import check_fraction, pluralize
from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedExperiment
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate, train_on_threads
from asgrad.experiments.papers.harness.tuned_verdicts import FINAL_RULE, SystemOutcomes
from asgrad.experiments.papers.harness.virtual_threads import JOB_TIMES
from asgrad.experiments.papers.verdict import LOSS_FACTOR, OURS, Verdict, any_holds, make_verdict


@dataclass(frozen=True)
class ErrorFeedback(TunedExperiment):
    """Top-k sparsification with and without error feedback, for a perceptron on Fashion-MNIST.

    The stepsizes are tuned and the claims are checked in virtual time. With several threads, the
    tuned stepsizes are then tried on real ones.

    Parameters
    ----------
    steps : int
        Number of steps per run.
    threads : tuple of int
        Thread counts.
    shares : tuple of float
        Fractions of the coordinates that top-k keeps.
    stepsizes, tuning_seeds, seeds, rows
        The initial grid, the numbers of seeds for tuning and for the results, and the number of
        training images.
    """

    steps: int = 4000
    threads: tuple[int, ...] = (1, 8)
    shares: tuple[float, ...] = (0.01, 0.05)

    name: ClassVar[str] = "error-feedback"
    reference: ClassVar[str] = "arXiv 2001.05918"
    based_on: ClassVar[str] = "abstract"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims and the setup are ours"
    )
    plotted: ClassVar[str] = "step"
    _setting: ClassVar[str] = (
        "Simulated threads train a perceptron on {data} with top-k gradients, with and without "
        "error feedback."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        for share in self.shares:
            check_fraction(type(self).__name__, "shares", share)

    @property
    def scenarios(self) -> tuple[str, ...]:
        """The names of the scenarios, one per thread count, such as "8 threads"."""
        return tuple(self._thread_counts)

    @property
    def systems(self) -> dict[str, str]:
        """The recipes by label: dense gradients, and top-k without and with error feedback."""
        recipes = {"dense": "pure"}
        for share in self.shares:
            without, with_feedback = _labels(share)
            recipes[without] = f"pure+top-k:share={share}"
            recipes[with_feedback] = f"pure+top-k:share={share},feedback=true"
        return recipes

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True if `scenario` has several threads, for any `system`."""
        return self._thread_counts[scenario] > 1

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the recipe of `case` on `data`; evaluate at the run's fractions `marks`."""
        n_threads, recipe = self._thread_counts[case.scenario], self.systems[case.system]
        problem = make_perceptron(
            data, self.rows, hidden=(32,), n_workers=n_threads, batch=16, seed=case.seed
        )
        if case.stage == "threads":
            return train_on_threads(problem, case, "leashed", recipe, self.steps)
        return simulate_and_evaluate(problem, case, recipe, JOB_TIMES, marks, steps=self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check in `outcomes` whether error feedback helps and matches dense gradients."""
        without, with_feedback = _labels(min(self.shares))
        return [
            self._check_no_gain(outcomes),
            outcomes.check_lower(f"error feedback helps {without}", with_feedback, without),
            outcomes.check_matches(f"{with_feedback} matches dense", with_feedback, "dense"),
        ]

    def _check_no_gain(self, outcomes: SystemOutcomes) -> Verdict:
        """Check that error feedback does not help at some fraction, with the most threads.

        One fraction without a gain confirms the claim, but only if top-k without feedback ends
        clearly above dense gradients there. At a large enough fraction there is nothing to gain.
        """
        scenario = pluralize(max(self.threads), "thread")
        most = SystemOutcomes({scenario: outcomes.by_scenario[scenario]}, outcomes.axis)
        checks, results = [], []
        for plain, feedback in map(_labels, self.shares):
            (has_gap,) = most.check_losses(plain, "dense", at_least=LOSS_FACTOR)
            (no_gain,) = most.check_losses(plain, feedback, at_most=LOSS_FACTOR)
            checks += [has_gap, no_gain]
            if has_gap.result is not False:
                results.append(has_gap.result and no_gain.result)
        return make_verdict(
            "at some fraction, error feedback does not help",
            [item.measurement for item in checks],
            f"both limits are met at some fraction ({FINAL_RULE})",
            by_step=any_holds(results) if results else None,
            source=OURS,
        )

    @property
    def _thread_counts(self) -> dict[str, int]:
        """The number of threads by scenario."""
        return {pluralize(n, "thread"): n for n in self.threads}


def _labels(share: float) -> tuple[str, str]:
    """Return the labels of top-k for a fraction of coordinates, without and with feedback."""
    return f"top {100 * share:g}%", f"top {100 * share:g}% with feedback"
