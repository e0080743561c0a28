"""What AsGrad's published code computes, beside what the paper's algorithms do."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.engine.replay import Result, replay
from asgrad.errors import pluralize
from asgrad.experiments import Comparison
from asgrad.papers.asgrad import PAPER, AsgradNotebook, logistic
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.figure import Curve
from asgrad.papers.metrics import CLEARLY, each, last_fifth, reached
from asgrad.papers.published import published
from asgrad.papers.verdict import Verdict

_PANEL = "fixed"
_TIMES = np.arange(1.0, 11.0)


@dataclass(frozen=True)
class AsgradCode(Compared):
    """The rule in the authors' published code against the paper's own random and shuffled ones.

    Parameters
    ----------
    steps, evaluations : int
    seeds : int
        Of the published rule.
    """

    steps: int = 5000
    evaluations: int = 250
    seeds: int = 20

    name: ClassVar[str] = "asgrad-code"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": {_PANEL: logistic(data, x0="ones")},
            "times": "linear",
            "methods": ["random", "shuffled"],
            "stepsizes": AsgradNotebook().stepsizes,
            "seeds": 1,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether the published rule comes to an end, and where it would lead if it did."""
        verdicts, curves = [], {}
        for method in question["methods"]:
            lasted = [
                published(method, _TIMES, self.steps, seed, queues_move=False).n_steps
                for seed in range(self.seeds)
            ]
            verdicts.append(
                Verdict(
                    f"the published code plays {method} assignment to the end",
                    _stood(lasted, self.steps),
                    f"it takes {self.steps} steps with every seed",
                    by_step=min(lasted) == self.steps,
                )
            )
            theirs = self._replayed(method, question)
            ends = {
                "the paper's rule": reached(found, _PANEL, method, "steps"),
                "the published one": float(np.nanmin(last_fifth(theirs))),
            }
            ours, other = ends.values()
            verdicts.append(
                Verdict(
                    f"{method} assignment ends as low on the data of the worker that has just "
                    "finished (and queues that move)",
                    f"‖∇f‖ ends at: {each(ends)}",
                    f"within a factor of {CLEARLY:g}, medians over the last fifth of the steps at "
                    "the best stepsizes",
                    by_step=1 / CLEARLY <= other / ours <= CLEARLY,
                )
            )
            lane = int(np.nanargmin(last_fifth(theirs)))
            norms = theirs.gradient_norm[:, lane]
            curves[f"{method}, published"] = Curve((theirs.steps, norms), (theirs.times, norms))
        return Conclusion(verdicts, {_PANEL: curves})

    def _replayed(self, method: str, question: dict[str, Any]) -> Result:
        """Return the run by the published rule, but that queues move."""
        played = published(method, _TIMES, self.steps, 0, queues_move=True)
        return replay(
            played, question["problem"][_PANEL], question["stepsizes"], recipe="constant",
            evaluations=self.evaluations,
        )  # fmt: skip


def _stood(lasted: list[int], steps: int) -> str:
    """Return how far runs of so many steps came, a run a seed, until nobody had anything to do."""
    seeds = pluralize(len(lasted), "seed")
    if min(lasted) == steps:
        return f"somebody works to the end, T = {steps} ({seeds})"
    return (
        f"all workers stand still after {np.median(lasted):g} steps ({min(lasted)} to "
        f"{max(lasted)}, {seeds})"
    )
