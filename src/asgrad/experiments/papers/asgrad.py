"""Experiments of AsGrad (Islamov, Safaryan and Alistarh, arXiv 2310.20452)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.experiments.papers import verdict
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.experiments.papers.harness.curve_figure import draw_comparison
from asgrad.experiments.papers.harness.final_values import (
    final_ratios,
    final_values,
    judge_ends_lower,
    made_progress,
)
from asgrad.experiments.papers.verdict import MIN_FACTOR, OURS, Verdict, check, judge
from asgrad.problems import Logistic, synthetic

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PAPER = "AsGrad, arXiv 2310.20452"
WORKER_TIMES = {name: f"{name}:linear" for name in ("fixed", "poisson", "normal", "uniform")}
"""Worker time distributions of the paper, with scales s_i = 1, ..., n."""
NOTEBOOK_GRID = tuple(2.0**-k for k in range(1, 11))
"""Stepsizes of the authors' notebook."""
SYNTHETIC_GRID = (0.005, 0.004, 0.003, 0.002, 0.001, 0.0005, 0.0001)
"""Stepsizes that the paper lists for its synthetic data."""
_PHISHING_DIM = 68
_W7A_DIM = 300
_W7A_FINAL = {
    "fixed": (0.08515, 0.00708, 0.00141),
    "poisson": (0.06966, 0.00706, 0.00136),
    "normal": (0.07416, 0.00714, 0.00137),
    "uniform": (0.05525, 0.00713, 0.00134),
}
"""Gradient norms of pure, random and shuffled assignment, read from the vector drawing of the
paper's Figure 1: medians over steps 4000 to 5000.
"""
_FINAL_STEP = 4500  # the middle of those steps
_FIGURE_GAINS = {_W7A_DIM: (5.0, 5.3), _PHISHING_DIM: (3.8, 4.3)}
"""Range of random / shuffled in Figure 1, by the dataset's number of features."""
_ANY_FIGURE_GAIN = (3.8, 5.3)
_TEXT_GAIN = 10


def logistic(data: Any, **options: Any) -> Logistic:
    """Return the paper's problem: logistic regression with the regularizer 0.1 Σ x²/(1 + x²).

    Parameters
    ----------
    data : str or Dataset
        The data, split into ten contiguous shards of equal size.
    **options
        Additional arguments of `Logistic`.
    """
    return Logistic(
        data,
        n_workers=10,
        split="contiguous",
        equal=True,
        regularizer="nonconvex",
        regularization=0.1,
        **options,
    )


def _judge_stall(comparison: Comparison, dim: int) -> Verdict:
    """Check that pure ASGD stalls at the gradient norm that the paper shows, to a power of ten.

    That is 10⁻¹ on w7a and 10⁻² on phishing, which is recognized by its number of features `dim`.
    """
    exponent, level = (-2, "10⁻²") if dim == _PHISHING_DIM else (-1, "10⁻¹")
    norms, decreases = {}, {}
    for scenario in comparison.scenarios:
        values = partial(final_values, comparison, scenario.name, "pure", "steps")
        norms[scenario.name] = Estimate.from_seeds(values())
        decreases[scenario.name] = Estimate.from_ratios(values(fraction=0.8), values())
    valid = made_progress(comparison, ["pure"])
    low, high = 10 ** (exponent - 0.5), 10 ** (exponent + 0.5)
    checks = [
        *check(
            "final gradient norm",
            norms,
            at_least=low,
            at_most=high,
            paper=f"order {level}",
            valid=valid,
        ),
        *check(
            "factor gained in the last fifth of the run",
            decreases,
            at_most=MIN_FACTOR,
            paper="≈ 1",
            valid=valid,
        ),
    ]
    rule = "medians over the last two fifths of the run, at the best stepsizes"
    return judge("pure assignment stalls", checks, rule, source=verdict.PAPER)


def _judge_lower(comparison: Comparison, low: str, high: str) -> Verdict:
    """Check that the assignment `low` ends lower than `high`."""
    claim = f"{low} assignment ends lower than {high}"
    return judge_ends_lower(comparison, claim, high, low, source=verdict.PAPER, paper="> 1")


def _judge_gain(comparison: Comparison, dim: int) -> Verdict:
    """Check the gain of shuffled assignment against Figure 1, for data with `dim` features."""
    low, high = _FIGURE_GAINS.get(dim, _ANY_FIGURE_GAIN)
    gain = judge_ends_lower(
        comparison,
        "shuffled assignment ends several times lower than random",
        "random",
        "shuffled",
        source=verdict.PAPER,
        at_least=low / MIN_FACTOR,
        paper=f"{low} to {high} in Figure 1",
    )
    is_lower = _judge_lower(comparison, "shuffled", "random").by_step
    rule = f"{gain.rule}; any ratio of at least {MIN_FACTOR:g} reproduces the claim in part"
    return replace(gain, rule=rule, partial=gain.partial or bool(is_lower))


def _describe_text_gain(comparison: Comparison) -> str:
    """Return a note on whether shuffling gains the factor that the paper's text states."""
    gains = [
        np.median(final_ratios(comparison, scenario.name, "random", "shuffled", "steps"))
        for scenario in comparison.scenarios
    ]
    count = sum(gain >= _TEXT_GAIN for gain in gains)
    outcome = f"reaches it in {count} of {len(gains)} scenarios" if count else "does not reach it"
    return (
        f"the paper's text says that shuffling gains a factor of about {_TEXT_GAIN}, and this run "
        f"{outcome}; the verdict uses the smaller gain in the paper's Figure 1"
    )


def _draw_with_paper_values(comparison: Comparison) -> Figure:
    """Return the curves of a run on w7a, with the final values of Figure 1 as markers."""
    figure = draw_comparison(comparison, {})
    for axes, scenario in zip(figure.axes, comparison.scenarios, strict=True):
        values = _W7A_FINAL[scenario.name]
        steps = [_FINAL_STEP] * len(values)
        axes.plot(steps, values, "D", color="black", fillstyle="none")
    first = figure.axes[0]
    first.legend([first.lines[-1]], ["paper's final values, w7a"], loc="lower left", fontsize=8)
    return figure


@dataclass(frozen=True)
class AsgradFigure(ComparisonExperiment):
    """AsGrad's Figure 1: pure, random and shuffled assignment with four worker time models.

    Gradients are full local gradients.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    stepsizes : tuple of float
        Stepsize grid; by default that of the authors' notebook, 2^−1, ..., 2^−10.
    seeds : int
        Number of seeds.
    """

    steps: int = 5000
    evaluations: int = 500
    stepsizes: tuple[float, ...] = NOTEBOOK_GRID
    seeds: int = 9

    name: ClassVar[str] = "asgrad"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"
    _other_data: ClassVar[tuple[str, ...]] = ("phishing",)
    methods: ClassVar[list[str]] = ["pure", "random", "shuffled"]
    _setting: ClassVar[str] = (
        "Ten workers of different speeds train logistic regression on their own shards of {data}, "
        "with full local gradients."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} Each column has one distribution of job times."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare` for logistic regression on the dataset `data`."""
        return {
            "problem": logistic(data, x0="ones"),
            "times": WORKER_TIMES,
            "methods": self.methods,
            "stepsizes": self.stepsizes,
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check where pure ASGD stalls, and how much lower random and shuffled ASGD end."""
        dim = question["problem"].dim
        verdicts = [
            _judge_stall(found, dim),
            _judge_lower(found, "random", "pure"),
            _judge_gain(found, dim),
        ]
        is_comparable = dim == _W7A_DIM and self.steps >= _FINAL_STEP
        draw = partial(_draw_with_paper_values, found) if is_comparable else None
        return Conclusion(verdicts, draw=draw, notes=(_describe_text_gain(found),))


@dataclass(frozen=True)
class AsgradSmallStepsizes(AsgradFigure):
    """Figure 1 with the grid of the paper's synthetic data, which is too small for w7a.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    stepsizes : tuple of float
        Stepsize grid; by default 0.0001 to 0.005.
    seeds : int
        Number of seeds.
    """

    stepsizes: tuple[float, ...] = SYNTHETIC_GRID

    name: ClassVar[str] = "asgrad-small-stepsizes"
    note: ClassVar[str] = (
        "the default stepsizes of this variant are from the paper's synthetic setup; on w7a no "
        "method converges with them in 5000 steps, so use `asgrad paper asgrad` to check the paper"
    )


@dataclass(frozen=True)
class AsgradNotebook(AsgradFigure):
    """Figure 1 plus shuffled assignment with one fixed permutation.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    stepsizes : tuple of float
        Stepsize grid; by default that of the authors' notebook, 2^−1, ..., 2^−10.
    seeds : int
        Number of seeds.
    """

    name: ClassVar[str] = "asgrad-notebook"
    methods: ClassVar[list[str]] = [*AsgradFigure.methods, "shuffled:once=true"]

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check the claims of Figure 1, and that shuffling once is as good as reshuffling."""
        claim = "shuffling once is no worse than reshuffling"
        once = judge_ends_lower(
            found, claim, "shuffled", "shuffled:once=true", source=OURS, at_least=1 / MIN_FACTOR
        )
        conclusion = super().conclude(found, question)
        return replace(conclusion, verdicts=[*conclusion.verdicts, once])


@dataclass(frozen=True)
class AsgradSynthetic(ComparisonExperiment):
    """AsGrad's synthetic data Syn(α, β) with growing heterogeneity, full and stochastic gradients.

    Figures 2 and 3 of the paper use fixed, Poisson and normal worker times. This experiment runs
    the normal ones.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    spreads : tuple of float
        Values of α = β.
    rows : int
        Number of samples m per worker. Stochastic gradients use a batch size of m/10.
    seeds : int
        Number of seeds.
    """

    steps: int = 50_000
    evaluations: int = 200
    spreads: tuple[float, ...] = (0.5, 1.0, 1.5)
    rows: int = 200
    seeds: int = 6

    name: ClassVar[str] = "asgrad-synthetic"
    reference: ClassVar[str] = PAPER
    _setting: ClassVar[str] = (
        "Ten workers of different speeds train logistic regression on synthetic non-IID data, "
        "with m = {rows} samples each."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} A column's title gives the heterogeneity α = β and the "
        "batch size, for m samples per worker."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`: one scenario per heterogeneity and batch size."""
        problems = {}
        for spread in self.spreads:
            dataset = synthetic(spread, spread, n_rows=self.rows)
            for label, batch in (("full", None), ("m/10", max(1, self.rows // 10))):
                problems[f"{spread:g}, {label}"] = logistic(dataset, batch=batch, x0="normal")
        return {
            "problem": problems,
            "times": WORKER_TIMES["normal"],
            "methods": AsgradFigure.methods,
            "stepsizes": SYNTHETIC_GRID,
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check that shuffled assignment ends lower than random, and random lower than pure.

        The size of the gain is claimed for Figure 1 only, so it is not required here.
        """
        shuffled = _judge_lower(found, "shuffled", "random")
        return Conclusion([_judge_lower(found, "random", "pure"), shuffled])


@dataclass(frozen=True)
class AsgradWaiting(ComparisonExperiment):
    """Pure and random assignment that wait for b = 1, 2, 5 or 10 gradients per step.

    Parameters
    ----------
    steps : int
        Number of server steps.
    evaluations : int
        Number of evaluations per run.
    seeds : int
        Number of seeds.
    """

    steps: int = 5000
    evaluations: int = 250
    seeds: int = 6

    name: ClassVar[str] = "asgrad-waiting"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "w7a"
    _setting: ClassVar[str] = (
        "Ten workers of different speeds train logistic regression on their own shards of {data}, "
        "and the server waits for 1 to 10 gradients per step."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare` for logistic regression on the dataset `data`."""
        return {
            "problem": logistic(data, x0="ones"),
            "times": WORKER_TIMES["normal"],
            "methods": ["random:wait=1|2|5|10", "pure:wait=1|2|5|10"],
            "stepsizes": NOTEBOOK_GRID,
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": self.evaluations,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check that waiting for ten gradients lowers the final gradient norm."""
        verdicts = []
        for method in ("random", "pure"):
            claim = f"waiting improves {method} assignment"
            verdicts.append(
                judge_ends_lower(found, claim, method, f"{method}:wait=10", source=OURS)
            )
        return Conclusion(verdicts)
