"""Variations of three paper experiments, whose stronger baselines change the conclusions.

Usage: ``python -m bench.paper_checks [NAME ...]``

Each keeps the problem and the tuning of `asgrad paper NAME`. The runs are saved in
bench/results/paper_checks, and resume from there. All but mishchenko need Fashion-MNIST.
That one has a single seed, so it gives ratios but no conclusive verdict. A finer grid of stepsizes
can change its losses by a factor of two or more.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np

import asgrad as ag
from asgrad import papers
from asgrad.experiments.papers.experiment import Conclusion
from asgrad.experiments.papers.harness.final_values import judge_ends_lower
from asgrad.experiments.papers.harness.image_perceptron import make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedCase
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcomes
from asgrad.experiments.papers.verdict import OURS, Verdict

_WITH_MOMENTUM = "sync+heavy-ball"


class EqualTimesAndMomentum(papers.MishchenkoLeastSquares):
    """Least squares, also with equal job times, and with momentum for minibatch SGD."""

    name = "mishchenko-check"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`. Momentum allows about twice the stepsize."""
        question = super().question(data)
        return question | {
            "times": {"exponential": question["times"]["exponential"], "equal": "fixed"},
            "methods": ["sync", _WITH_MOMENTUM, f"{_WITH_MOMENTUM}:momentum=0.95", "pure"],
            "stepsizes": [*question["stepsizes"], 9.2, 11.1, 13.4, 16.2],
        }

    def conclude(self, found: ag.Comparison, question: dict[str, Any]) -> Conclusion:
        """Compare each baseline with asynchronous SGD at equal time."""
        options = {"axes": ["times"], "source": OURS}
        verdicts = [
            judge_ends_lower(found, f"pure beats {baseline}", baseline, "pure", **options)
            for baseline in question["methods"][:-1]
        ]
        return Conclusion(verdicts)


class MinibatchWithMomentum(papers.LocalAsynchrony):
    """LAP-SGD without momentum against minibatch SGD with momentum, on IID data."""

    name = "local-asynchrony-check"
    scenarios = ("IID",)

    @property
    def systems(self) -> dict[str, str]:
        """The baseline's recipe and the scheme of LAP-SGD."""
        return {"minibatch SGD": _WITH_MOMENTUM, "LAP-SGD": super().systems["LAP-SGD"]}

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return False: only virtual time is compared."""
        return False

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check whether LAP-SGD keeps its lead."""
        return [outcomes.check_faster("LAP-SGD is faster", "LAP-SGD", "minibatch SGD")]


class OneWorker(papers.ElasticScheduler):
    """Synchronous SGD on the slow network against one worker, which sends nothing."""

    name = "elastic-scheduler-check"
    scenarios = ("slow network",)

    @property
    def systems(self) -> dict[str, str]:
        """The experiment's baseline, and the recipe of the single worker."""
        return {"synchronous": super().systems["synchronous"], "one worker": "sync"}

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train. One worker needs half the time per step, so it gets twice the steps."""
        if case.system == "synchronous":
            return super().train(case, data, marks)
        problem = make_perceptron(data, self.rows, hidden=(32, 32), n_workers=1, seed=case.seed)
        times = "gamma:scale=3,k=100"
        return simulate_and_evaluate(problem, case, "sync", times, marks, steps=2 * self.steps)

    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Check whether four workers beat one."""
        return [outcomes.check_faster("four workers are faster", "synchronous", "one worker")]


CHECKS = {
    "mishchenko": EqualTimesAndMomentum(seeds=1),
    "local-asynchrony": MinibatchWithMomentum(),
    "elastic-scheduler": OneWorker(),
}


def main() -> None:
    """Run the selected checks, and print their verdicts."""
    parser = argparse.ArgumentParser(prog="bench.paper_checks")
    parser.add_argument("names", nargs="*", default=list(CHECKS), help=", ".join(CHECKS))
    names = parser.parse_args().names
    if unknown := set(names) - set(CHECKS):
        parser.error(f"name must be one of {', '.join(CHECKS)}, got {min(unknown)}")
    for name in names:
        print(papers.reproduce(CHECKS[name], out=Path("bench/results/paper_checks", name)))


if __name__ == "__main__":
    main()
