"""AsGrad (Islamov, Safaryan, Alistarh; arXiv 2310.20452): its experiments."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, ClassVar

from asgrad.experiments import Comparison
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import CLEARLY, each, ends_lower, moved, reached
from asgrad.papers.verdict import Verdict
from asgrad.problems import Logistic, synthetic

PAPER = "AsGrad, arXiv 2310.20452"
LAWS = {name: f"{name}:linear" for name in ("fixed", "poisson", "normal", "uniform")}
"""How long jobs take: s_i = 1, ..., n."""
_HALF_DECADE = math.sqrt(10)


def logistic(data: Any, **others: Any) -> Logistic:
    """Return the paper's problem: ten workers, contiguous shards of one size, λ Σ x²/(1 + x²)."""
    return Logistic(
        data, n_workers=10, split="contiguous", equal=True, regularizer="nonconvex", regularization=0.1,
        **others,
    )  # fmt: skip


def _stalls(found: Comparison, claim: str) -> Verdict:
    """Judge whether pure assignment stops falling at a gradient norm of the order of 10⁻¹."""
    ends, falls = {}, {}
    for panel in found.panels:
        ends[panel.name] = reached(found, panel.name, "pure", "steps")
        falls[panel.name] = (
            reached(found, panel.name, "pure", "steps", share=0.8) / ends[panel.name]
        )
    return Verdict(
        claim,
        f"‖∇f‖ ends at {each(ends)}; times lower than a fifth of the steps before: {each(falls)}",
        "medians over a fifth of the steps at the best stepsize: the nearest power of ten is 10⁻¹, "
        f"and the last is less than {CLEARLY:g} times lower than the one before, everywhere",
        by_step=all(round(math.log10(end)) == -1 for end in ends.values())
        and all(fall < CLEARLY for fall in falls.values())
        if moved(found, ["pure"])
        else None,
    )


def _order(found: Comparison) -> list[Verdict]:
    """Judge the order of the three ways to assign jobs."""
    return [
        ends_lower(found, "random assignment ends lower than pure", "pure", "random", CLEARLY),
        ends_lower(
            found, "shuffled assignment ends about ten times lower than random", "random",
            "shuffled", 10 / _HALF_DECADE, 10 * _HALF_DECADE,
        ),
    ]  # fmt: skip


@dataclass(frozen=True)
class AsgradFigure(Compared):
    """Pure, random and shuffled assignment under four laws of worker times, full local gradients.

    Parameters
    ----------
    steps, evaluations : int
    stepsizes : tuple of float
        The paper's grid.
    """

    steps: int = 5000
    evaluations: int = 500
    stepsizes: tuple[float, ...] = (0.005, 0.004, 0.003, 0.002, 0.001, 0.0005, 0.0001)

    name: ClassVar[str] = "asgrad"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"
    methods: ClassVar[list[str]] = ["pure", "random", "shuffled"]

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": logistic(data, x0="ones"),
            "times": LAWS,
            "methods": self.methods,
            "stepsizes": self.stepsizes,
            "seeds": 1,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge where the methods end, and in which order."""
        return Conclusion([_stalls(found, "pure assignment stalls near 10⁻¹"), *_order(found)])


@dataclass(frozen=True)
class AsgradNotebook(AsgradFigure):
    """The figure of `asgrad` with the longer steps of the authors' notebook: runs arrive.

    Parameters
    ----------
    steps, evaluations : int
    stepsizes : tuple of float
        The grid of the authors' notebook, 2^−1, ..., 2^−10.
    """

    stepsizes: tuple[float, ...] = tuple(2.0**-k for k in range(1, 11))

    name: ClassVar[str] = "asgrad-notebook"
    methods: ClassVar[list[str]] = [*AsgradFigure.methods, "shuffled:once=true"]

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge also whether one permutation for ever does as well as new ones."""
        once = ends_lower(
            found, "one permutation for ever does no worse than new ones", "shuffled",
            "shuffled:once=true", 1 / CLEARLY,
        )  # fmt: skip
        return Conclusion([*super().conclude(found, question).verdicts, once])


@dataclass(frozen=True)
class AsgradSynthetic(Compared):
    """Syn(α, β): data that differ ever more between workers; full gradients, and tenths of them.

    Parameters
    ----------
    steps, evaluations : int
    spreads : tuple of float
        α = β.
    rows : int
        m, of each worker; a batch is a tenth.
    """

    steps: int = 50_000
    evaluations: int = 200
    spreads: tuple[float, ...] = (0.5, 1.0, 1.5)
    rows: int = 200

    name: ClassVar[str] = "asgrad-synthetic"
    reference: ClassVar[str] = PAPER

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        problems = {}
        for spread in self.spreads:
            made = synthetic(spread, spread, n_rows=self.rows)
            for words, batch in (("full", None), ("m/10", max(1, self.rows // 10))):
                problems[f"{spread:g}, {words}"] = logistic(made, batch=batch, x0="normal")
        return {
            "problem": problems,
            "times": LAWS["normal"],
            "methods": AsgradFigure.methods,
            "stepsizes": AsgradFigure().stepsizes,
            "seeds": 1,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge the order of the methods."""
        return Conclusion(_order(found))


@dataclass(frozen=True)
class AsgradWaiting(Compared):
    """Waiting for b arrivals before a step: b = 1, 2, 5, 10.

    Parameters
    ----------
    steps, evaluations : int
    """

    steps: int = 5000
    evaluations: int = 250

    name: ClassVar[str] = "asgrad-waiting"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": logistic(data, x0="ones"),
            "times": LAWS["normal"],
            "methods": ["random:wait=1|2|5|10", "pure:wait=1|2|5|10"],
            "stepsizes": AsgradNotebook().stepsizes,
            "seeds": 1,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether more arrivals a step lead lower."""
        return Conclusion(
            [
                ends_lower(
                    found, f"waiting for ten arrivals leads {method} assignment lower", method,
                    f"{method}:wait=10", CLEARLY,
                )
                for method in ("random", "pure")
            ]
        )  # fmt: skip
