"""Error feedback study of Nadiradze et al. (arXiv 2001.05918): sparsified SGD on threads."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._display.styles import line_styles
from asgrad.errors import check_fraction, pluralize
from asgrad.experiments.papers.error_feedback import ErrorFeedback
from asgrad.experiments.papers.harness.curve_figure import plot_seeds
from asgrad.experiments.papers.harness.multi_run import RunMetrics
from asgrad.experiments.papers.harness.real_threads import (
    ThreadCase,
    ThreadExperiment,
    ThreadRuns,
    run_case,
    set_log_scale,
    speed,
)
from asgrad.experiments.papers.harness.stepsize_search import best_stepsize, worst_losses
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcome, SystemOutcomes
from asgrad.experiments.papers.verdict import Verdict
from asgrad.problems import Problem
from asgrad.problems.datasets.download import FASHION_MNIST
from asgrad.theory import consistency

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_DENSE = "pure"


@dataclass(frozen=True)
class ElasticCNN(ThreadExperiment):
    """Top-k sparsification with and without error feedback, on threads that share a CNN.

    A small CNN is trained on the bundled digits or on "fashion-mnist". Given the folder of the
    CIFAR-10 binary files, the model is ResNet-20 and a run takes hours, so reduce `steps`,
    `threads` and `shares`. The stepsize is tuned on the threads, for each recipe and thread count.
    Requires PyTorch. `ErrorFeedback` and `ElasticResNet` are tuned in virtual time and vary less.

    Parameters
    ----------
    steps : int
        Number of steps per run.
    threads : tuple of int
        Thread counts.
    shares : tuple of float
        Fractions of the coordinates that top-k keeps.
    stepsizes : tuple of float
        Stepsize grid. The search starts in the middle, or at the best stepsize of the previous
        thread count, and stops when both neighbors of the best are worse. The worse of two seeds
        counts, because a stepsize that wins with one seed may collapse the network with another.
    seeds : int
        Number of additional seeds that are run at the best stepsize. The results and the elastic
        consistency constant B come from these runs.
    """

    steps: int = 600
    threads: tuple[int, ...] = (1, 2, 4, 8)
    shares: tuple[float, ...] = (0.01, 0.05, 0.1, 0.5)
    stepsizes: tuple[float, ...] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
    seeds: int = 6

    name: ClassVar[str] = "elastic-cnn"
    reference: ClassVar[str] = "arXiv 2001.05918"
    based_on: ClassVar[str] = "abstract"
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims and the setup are ours"
    )
    _setting: ClassVar[str] = (
        "Real threads train a shared CNN on {data} with top-k gradients, with and without error "
        "feedback."
    )
    _panels: ClassVar[str] = (
        "Top: final loss, with one panel per share of coordinates. Bottom: accuracy and "
        "throughput at the smallest share, and all losses by the stepsize γ times the consistency "
        "constant B."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "stepsizes", tuple(sorted(set(self.stepsizes))))
        for share in self.shares:
            check_fraction("ElasticCNN", "shares", share)

    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield the runs of the stepsize search, then the final runs at the best stepsize."""
        for recipe in self._recipes:
            best = self.stepsizes[len(self.stepsizes) // 2]
            for threads in self.threads:
                for stepsize in self._search(found, threads, recipe, best):
                    for seed in self._search_seeds:
                        yield ThreadCase(threads, "leashed", recipe, stepsize, seed)
                        if self._best_stepsize(found, threads, recipe) != stepsize:
                            break  # another seed cannot improve the worst loss
                best = self._best_stepsize(found, threads, recipe)
                for seed in self._final_seeds:
                    yield ThreadCase(threads, "leashed", recipe, best, seed)

    @property
    def n_cases(self) -> int:
        """Estimated number of runs, assuming that each search starts next to the best stepsize."""
        per_search = len(self._search_seeds) + min(len(self.stepsizes), 4) - 1 + self.seeds
        return len(self.threads) * len(self._recipes) * per_search

    def measure(self, case: ThreadCase, data: str) -> Iterator[dict[str, Any]]:
        """Train with the settings `case` on `data`; yield the final loss, accuracy and speed.

        Only the final runs measure the elastic consistency constant B, because that doubles the
        cost.
        """
        problem = self._make_problem(case.threads, data)
        run, stats = run_case(problem, case, steps=self.steps)
        loss, constant = problem.loss(run.model), np.nan
        if case.seed in self._final_seeds and np.isfinite(loss):
            constant = consistency(run.trace, problem, case.stepsize).measured
        yield {**stats, "loss": loss, "accuracy": problem.accuracy(run.model), "B": constant}

    def judge(self, found: ThreadRuns) -> list[Verdict]:
        """Check the claims of `ErrorFeedback` on the runs `found`."""
        study = ErrorFeedback(threads=self.threads, shares=self.shares)
        pairs = map(_top_k_recipes, dict.fromkeys(self.shares))
        recipes = dict(zip(study.systems, chain([_DENSE], *pairs), strict=True))
        outcomes = {
            pluralize(n, "thread"): {
                system: self._summarize(found, n, recipe) for system, recipe in recipes.items()
            }
            for n in self.threads
        }
        no_gain, helps, matches = study.check_claims(SystemOutcomes(outcomes, study.axis))
        return [no_gain, matches, helps]

    def table(self, found: ThreadRuns) -> list[dict[str, Any]]:
        """Return one row per recipe and thread count, with medians at the best stepsize."""
        measures = {"accuracy": _accuracy, "loss": _loss, "B": _constant, "steps a second": speed}
        return [
            {"recipe": recipe, "threads": n, "stepsize": self._best_stepsize(found, n, recipe)}
            | {name: self._at_best(found, measure, n, recipe) for name, measure in measures.items()}
            | {"least loss": self._at_best(found, _loss, n, recipe, np.min)}
            | {"largest loss": self._at_best(found, _loss, n, recipe, np.max)}
            for recipe in self._recipes
            for n in self.threads
        ]

    def draw(self, found: ThreadRuns) -> Figure:
        """Return a figure of the loss, accuracy and throughput by thread count.

        A last plot shows the loss against γB, the stepsize times the elastic consistency constant.
        """
        from asgrad._display.paper_figure import PaperFigure

        width = max(len(self.shares), 3)
        figure = PaperFigure(figsize=(2.0 + 2.2 * width, 6.0), layout="constrained")
        panels = figure.subplots(2, width, squeeze=False)
        names = ("all coordinates", "without error feedback", "with error feedback")
        styles = line_styles(list(names))
        for axes, share in zip(panels[0], self.shares, strict=False):
            axes.sharey(panels[0, 0])  # before plotting, or it takes the first panel's limits
            for name, recipe in zip(names, (_DENSE, *_top_k_recipes(share)), strict=True):
                losses = self._by_seed(found, _loss, recipe)
                plot_seeds(axes, self.threads, losses, marker=".", label=name, **styles[name])
            axes.set(title=_percent(share), xlabel="threads", xscale="log")
        for axes in panels[0, : len(self.shares)]:
            set_log_scale(axes, "y")
        panels[0, 0].set_ylabel("loss")
        smallest = dict(zip(names, (_DENSE, *_top_k_recipes(min(self.shares))), strict=True))
        measures = {"accuracy": _accuracy, "steps per second": speed}
        for axes, (label, measure) in zip(panels[1], measures.items(), strict=False):
            for name, recipe in smallest.items():
                values = self._by_seed(found, measure, recipe)
                plot_seeds(axes, self.threads, values, marker=".", **styles[name])
            axes.set(xlabel=f"threads, {_percent(min(self.shares))}", ylabel=label, xscale="log")
        for axes in (*panels[0], *panels[1, :2]):
            axes.set_xticks(self.threads, self.threads)
            axes.minorticks_off()
            axes.grid(alpha=0.25)
        for name, recipes in zip(names, self._recipe_groups, strict=True):
            points = [self._distance_and_loss(found, n, r) for n in self.threads for r in recipes]
            panels[1, 2].plot(*np.transpose(points), ".", color=styles[name]["color"])
        panels[1, 2].set(xlabel="γB", ylabel="loss")
        set_log_scale(panels[1, 2], "x", "y")
        panels[1, 2].grid(alpha=0.25)
        for axes in (*panels[0, len(self.shares) :], *panels[1, 3:]):
            axes.set_axis_off()
        lines = panels[0, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside lower center", ncols=3, fontsize=9)
        return figure

    @property
    def _search_seeds(self) -> range:
        """Seeds of the stepsize search."""
        return self.seed_range(min(2, self.seeds))

    @property
    def _final_seeds(self) -> range:
        """Seeds of the final runs at the best stepsize."""
        return self.seed_range(self.seeds, skip=len(self._search_seeds))

    @property
    def _recipe_groups(self) -> tuple[list[str], list[str], list[str]]:
        """Recipes in three groups: dense, top-k without error feedback, and top-k with it."""
        without, with_feedback = zip(*map(_top_k_recipes, self.shares), strict=True)
        return [_DENSE], list(without), list(with_feedback)

    @property
    def _recipes(self) -> list[str]:
        """All recipes: dense gradients, then top-k without error feedback, then top-k with it."""
        return [recipe for kind in self._recipe_groups for recipe in kind]

    def _make_problem(self, threads: int, data: str) -> Problem:
        """Return the network problem for a thread count and a dataset."""
        if data == self.stand_in:
            return self.networks.digits_cnn(threads, split="shared", batch=32)
        if data == FASHION_MNIST:
            return self.networks.cnn(data, threads, split="shared", batch=32)
        return self.networks.cifar10_resnet20(data, threads, split="shared", batch=32)

    def _search(self, runs: ThreadRuns, threads: int, recipe: str, best: float) -> Iterator[float]:
        """Yield the stepsizes to try: `best`, then the untried neighbors of the best one so far."""
        tried: set[float] = set()
        candidates = [best]
        while candidates:
            tried.update(candidates)
            yield from candidates
            index = self.stepsizes.index(self._best_stepsize(runs, threads, recipe))
            candidates = [
                step for step in self.stepsizes[max(index - 1, 0) : index + 2] if step not in tried
            ]

    def _best_stepsize(self, runs: ThreadRuns, threads: int, recipe: str) -> float:
        """Return the stepsize with the lowest worst-case loss over the search seeds."""
        return best_stepsize(self._search_losses(runs, threads, recipe))

    def _search_losses(self, runs: ThreadRuns, threads: int, recipe: str) -> dict[float, float]:
        """Return the highest loss among the search seeds, by stepsize."""
        return worst_losses(
            (case.stepsize, _loss(run))
            for case, run in runs.measured.items()
            if (case.threads, case.recipe) == (threads, recipe) and case.seed in self._search_seeds
        )

    def _at_best(
        self,
        runs: ThreadRuns,
        measure: Callable[[RunMetrics], float],
        threads: int,
        recipe: str,
        over: Callable[[list[float]], Any] = np.median,
    ) -> float:
        """Return `measure` at the best stepsize, reduced over the seeds with `over`."""
        return float(over([measure(run) for run in self._final_runs(runs, threads, recipe)]))

    def _final_runs(self, runs: ThreadRuns, threads: int, recipe: str) -> list[RunMetrics]:
        """Return the runs at the best stepsize, one per final seed."""
        best = self._best_stepsize(runs, threads, recipe)
        cases = (ThreadCase(threads, "leashed", recipe, best, seed) for seed in self._final_seeds)
        return [runs.measured[case] for case in cases]

    def _by_seed(
        self, runs: ThreadRuns, measure: Callable[[RunMetrics], float], recipe: str
    ) -> np.ndarray:
        """Return `measure` at the best stepsizes, of shape (n_seeds, n_thread_counts)."""
        finals = (self._final_runs(runs, n, recipe) for n in self.threads)
        return np.transpose([[measure(run) for run in seeds] for seeds in finals])

    def _summarize(self, runs: ThreadRuns, threads: int, recipe: str) -> SystemOutcome:
        """Return a recipe's result. The initial loss is that of a uniform guess, ln 10."""
        finals = [
            run | {"loss": np.append(math.log(10), run["loss"])}
            for run in self._final_runs(runs, threads, recipe)
        ]
        search = self._search_losses(runs, threads, recipe)
        return SystemOutcome(self._best_stepsize(runs, threads, recipe), search, finals, [])

    def _distance_and_loss(
        self, runs: ThreadRuns, threads: int, recipe: str
    ) -> tuple[float, float]:
        """Return the best stepsize times the elastic consistency constant, and the final loss."""
        constant, loss = (
            self._at_best(runs, measure, threads, recipe) for measure in (_constant, _loss)
        )
        return self._best_stepsize(runs, threads, recipe) * constant, loss


def _top_k_recipes(share: float) -> tuple[str, str]:
    """Return the top-k recipes for a fraction of coordinates, without and with error feedback."""
    return f"pure+top-k:share={share:g}", f"pure+top-k:share={share:g},feedback=true"


def _percent(share: float) -> str:
    """Return a fraction as a percentage, such as "0.1%"."""
    return f"{100 * share:.3g}%"


def _loss(run: RunMetrics) -> float:
    """Return the loss of the last model; infinity if the run diverged."""
    return float(np.nan_to_num(run["loss"][-1], nan=np.inf))


def _accuracy(run: RunMetrics) -> float:
    """Return the test accuracy."""
    return float(run["accuracy"][-1])


def _constant(run: RunMetrics) -> float:
    """Return the measured elastic consistency constant B."""
    return float(run["B"][-1])
