"""Lu, Nash, De Sa (arXiv 2005.06706): what a way to communicate costs is its mixing time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.papers.detag import LINKS
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import AXES, CLEARLY, each, moved, reached
from asgrad.papers.verdict import Verdict
from asgrad.problems import Softmax
from asgrad.theory import consistency, mixing_time

_AGREES = 0.9  # rank correlation


@dataclass(frozen=True)
class MixML(Compared):
    """Sixteen workers that mix their models in nine ways, in 1 to 300 rounds; digits by label.

    Parameters
    ----------
    steps, seeds : int
    batch : int
        Rows of a gradient.
    """

    steps: int = 2000
    seeds: int = 2
    batch: int = 16

    name: ClassVar[str] = "mixml"
    reference: ClassVar[str] = "arXiv 2005.06706"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": {
                name: Softmax("digits", n_workers=16, split=split, batch=self.batch)
                for name, split in (("sorted", "label"), ("shuffled", "shuffled"))
            },
            "times": LINKS,
            "methods": [
                "d-psgd:complete", "d-psgd:exponential", "d-psgd:torus", "d-psgd",
                "d-psgd:slack=0.25|0.0625", "local-gossip:every=16|64",
                "local-gossip:torus,every=8",
            ],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": 200,
            "best": "loss",
        }  # fmt: skip

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether t_mix says how fast each is, and how far their models are apart."""
        mixes = {
            method: mixing_time(trace) for (method, seed), trace in found.traces.items() if not seed
        }
        return Conclusion(
            [_ordered(found, panel.name, mixes) for panel in found.panels]
            + [_alike(found, mixes), _apart(found, question["problem"])],
            by_round=found,
        )


def _ordered(found: Comparison, panel: str, mixes: dict[str, float]) -> Verdict:
    """Judge whether who mixes more slowly ends higher."""
    agree = {}
    for axis in AXES:
        ends = [reached(found, panel, method, axis) for method in mixes]
        ranks = np.argsort(np.argsort([list(mixes.values()), ends]))
        agree[axis] = float(np.corrcoef(ranks).min())  # the others are 1, of each with itself
    holds = {axis: r >= _AGREES for axis, r in agree.items()} if moved(found, [*mixes]) else {}
    return Verdict(
        f"on {panel} data, the longer t_mix, the slower",
        f"rank correlation by round {agree['steps']:.2f}; by time {agree['times']:.2f}",
        f"of t_mix and the loss over the last fifth, at the best stepsizes: at least {_AGREES:g}",
        holds.get("steps"),
        holds.get("times"),
    )


def _alike(found: Comparison, mixes: dict[str, float]) -> Verdict:
    """Judge whether ways that mix about equally fast end about equally low."""
    middle = {method: t for method, t in mixes.items() if 16 <= t <= 24}
    ends = {method: reached(found, "sorted", method, "steps") for method in middle}
    numbers = {
        f"{method.replace(',', ' ')} (t_mix {t:g}):": ends[method] for method, t in middle.items()
    }
    is_known = len(middle) > 1 and moved(found, [*mixes])
    return Verdict(
        "ways to communicate with about the same t_mix are about as fast",
        f"loss on sorted data: {each(numbers)}",
        f"the highest at most {CLEARLY:g} times the lowest, t_mix from 16 to 24",
        by_step=max(ends.values()) <= CLEARLY * min(ends.values()) if is_known else None,
    )


def _apart(found: Comparison, problems: dict[str, Softmax]) -> Verdict:
    """Judge the bound on how far models are apart, at the chosen stepsizes."""
    shares = {}
    for line in found.lines:
        if line.panel == "sorted" and not np.isnan(line.stepsize):
            run = consistency(found.traces[line.method, 0], problems["sorted"], line.stepsize)
            shares[f"{line.method.replace(',', ' ')}:"] = run.typical / run.mixed
    return Verdict(
        "models are at most 2 M t_mix stepsizes from their mean, M the longest gradient",
        f"as a share of that: {each(shares)}",
        "root mean square over workers and steps, on sorted data at the best stepsizes: at most 1",
        by_step=max(shares.values()) <= 1 if shares else None,
    )
