"""Error feedback by stepsize and momentum, on threads that share a model (arXiv 2001.05918)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_fraction
from asgrad.papers.error_feedback import ErrorFeedback
from asgrad.papers.estimate import Estimate
from asgrad.papers.harness.curve_figure import plot_seeds
from asgrad.papers.harness.final_values import choose_by_other_seeds
from asgrad.papers.harness.image_perceptron import load_images
from asgrad.papers.harness.real_threads import ThreadCase, ThreadExperiment, ThreadRuns, run_case
from asgrad.papers.verdict import LOSS_FACTOR, OURS, Verdict, check, judge, make_measurements
from asgrad.problems import Problem, Softmax
from asgrad.problems.datasets.download import FASHION_MNIST

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_DENSE = "dense"
_PLAIN = "top-k"
_FEEDBACK = "top-k with feedback"
_BATCH = 16
_RATIO = "loss without / with feedback"
_RULE = "final training loss, paired by seed, at the stepsizes that the other seeds choose"


@dataclass(frozen=True)
class ElasticSoftmax(ThreadExperiment):
    """Error feedback by stepsize and momentum, for a convex model in shared memory.

    Threads train softmax regression with atomic updates and a constant stepsize.

    Parameters
    ----------
    steps : int
        Number of steps per run.
    threads : int
        Number of threads.
    share : float
        Fraction of the coordinates that top-k keeps.
    momentum : float in (0, 1)
        Momentum β of each thread. Every run is also made without momentum.
    stepsizes : tuple of float
        Stepsize grid without momentum. With momentum, it is multiplied by 1 − β.
    seeds : int
        Number of seeds.
    rows : int
        Maximum number of training images.
    """

    steps: int = 2000
    threads: int = 8
    share: float = 0.01
    momentum: float = 0.9
    stepsizes: tuple[float, ...] = tuple(2.0**k for k in range(-3, 6))
    seeds: int = 6
    rows: int = 2000

    name: ClassVar[str] = "elastic-softmax"
    reference: ClassVar[str] = ErrorFeedback.reference
    based_on: ClassVar[str] = ErrorFeedback.based_on
    data: ClassVar[str] = "digits"
    stand_in: ClassVar[str] = "digits"
    note: ClassVar[str] = f"{ErrorFeedback.note}; results on real threads vary with the machine"
    _systems: ClassVar[tuple[str, ...]] = (_PLAIN, _FEEDBACK, _DENSE)
    _setting: ClassVar[str] = (
        "{threads} threads train a shared softmax regression on {data} with top-k gradients, with "
        "and without error feedback."
    )
    _panels: ClassVar[str] = (
        "Final loss at each stepsize, without momentum (left) and with it (right)."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        caller = type(self).__name__
        object.__setattr__(self, "stepsizes", tuple(sorted(set(self.stepsizes))))
        check_fraction(caller, "share", self.share)
        if self.momentum >= 1:
            raise AsgradError(f"{caller}: momentum must be below 1, got {self.momentum}.")

    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield all runs, whatever is in `found`.

        Runs that are compared follow each other, so that they meet a similar load of the machine.
        """
        seeds = self.seed_range(self.seeds)
        for seed, momentum, stepsize in product(seeds, self._momenta.values(), self.stepsizes):
            for system in self._systems:
                yield self._make_case(system, momentum, stepsize, seed)

    @property
    def n_cases(self) -> int:
        """Number of runs."""
        return self.seeds * len(self._momenta) * len(self.stepsizes) * len(self._systems)

    def measure(self, case: ThreadCase, data: str) -> Iterator[dict[str, Any]]:
        """Train with the settings `case` on `data`; yield the final loss and the delays."""
        problem = self._make_problem(data, case.seed)
        run, stats = run_case(problem, case, steps=self.steps)
        yield {
            **stats,
            "median_delay": np.median(run.trace.delays),
            "loss": problem.loss(run.model),
        }

    def judge(self, found: ThreadRuns) -> list[Verdict]:
        """Check in the runs `found` whether feedback helps, with and without tuning it again."""
        return [verdict for name in self._momenta for verdict in self._judge_scenario(found, name)]

    def table(self, found: ThreadRuns) -> list[dict[str, Any]]:
        """Return the medians of the runs `found` at each system's best stepsize."""
        rows = []
        for (scenario, momentum), system in product(self._momenta.items(), self._systems):
            losses = np.median(self._get_values(found, system, momentum), axis=0)
            best = int(losses.argmin())
            row = {
                "system": system,
                "scenario": scenario,
                "stepsize": self.stepsizes[best] * (1 - momentum),
                "loss": losses[best],
            }
            for label, column in (("mean delay", "delay"), ("median delay", "median_delay")):
                row[label] = np.median(self._get_values(found, system, momentum, column)[:, best])
            rows.append(row)
        return rows

    def draw(self, found: ThreadRuns) -> Figure:
        """Return the final loss of the runs `found` by stepsize, without and with momentum."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.0, 4.0), layout="constrained")
        panels = figure.subplots(1, len(self._momenta), sharey=True)
        for axes, (scenario, momentum) in zip(panels, self._momenta.items(), strict=True):
            stepsizes = np.multiply(self.stepsizes, 1 - momentum)
            for system, marker in zip(self._systems, "os^", strict=False):
                losses = self._get_values(found, system, momentum)
                label = system.replace("top-k", f"top {100 * self.share:g}%")
                plot_seeds(axes, stepsizes, losses, marker=marker, markersize=4, label=label)
            axes.set_xlim(stepsizes[0] / 1.25, stepsizes[-1] * 1.25)
            axes.set(title=scenario, xlabel="stepsize", xscale="log", yscale="log")
            axes.set_xticks(stepsizes[::2], [f"{stepsize:.3g}" for stepsize in stepsizes[::2]])
            axes.set_xticks([], minor=True)
            axes.grid(alpha=0.25)
        lowest, highest = panels[0].dataLim.intervaly
        if highest > 50 * lowest > 0:  # unstable runs would squeeze the others together
            panels[0].set_ylim(lowest / 1.5, 50 * lowest)
        elif highest < 10 * lowest:  # a log scale would have hardly any ticks
            panels[0].set_yscale("linear")
        panels[0].set_ylabel("final training loss")
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
        return figure

    @property
    def _momenta(self) -> dict[str, float]:
        """The momentum by scenario."""
        return {"without momentum": 0.0, f"with momentum {self.momentum:g}": self.momentum}

    def _make_problem(self, data: str, seed: int) -> Problem:
        """Return the problem on the dataset `data`. The convex model starts at 0 for any `seed`."""
        images, _ = load_images(data, self.rows)
        return Softmax(
            images, n_workers=self.threads, split="shared", batch=_BATCH, regularization=1e-4
        )

    def _make_case(self, system: str, momentum: float, stepsize: float, seed: int) -> ThreadCase:
        recipe = "pure" if system == _DENSE else f"pure+top-k:share={self.share}"
        if system == _FEEDBACK:
            recipe += ",feedback=true"
        if momentum:
            recipe += f"+private-momentum:{momentum}"
        return ThreadCase(self.threads, "atomic", recipe, stepsize * (1 - momentum), seed)

    def _get_values(
        self, found: ThreadRuns, system: str, momentum: float, column: str = "loss"
    ) -> np.ndarray:
        """Return a measurement by seed and stepsize, with infinity in place of NaN."""
        values = [
            found.measured[self._make_case(system, momentum, stepsize, seed)][column][0]
            for seed, stepsize in product(self.seed_range(self.seeds), self.stepsizes)
        ]
        return np.where(np.isnan(values), np.inf, values).reshape(self.seeds, -1)

    def _judge_scenario(self, found: ThreadRuns, scenario: str) -> list[Verdict]:
        """Compare top-k at its best stepsize with feedback at its own best, and at the same."""
        plain = self._get_values(found, _PLAIN, self._momenta[scenario])
        feedback = self._get_values(found, _FEEDBACK, self._momenta[scenario])
        plain_best = choose_by_other_seeds(plain, np.isinf(plain))
        feedback_best = choose_by_other_seeds(feedback, np.isinf(feedback))
        seeds = np.arange(self.seeds)
        grid = np.array(self.stepsizes)
        verdicts = []
        for condition, chosen in (
            ("at its own best stepsize", feedback_best),
            ("at the best stepsize of plain top-k", plain_best),
        ):
            ratio = Estimate.from_ratios(plain[seeds, plain_best], feedback[seeds, chosen])
            is_tuned = not np.isin([plain_best, chosen], [0, grid.size - 1]).any()
            checks = check(_RATIO, ratio, at_least=LOSS_FACTOR, valid=is_tuned)
            context = []
            if chosen is feedback_best:
                factor = float(np.median(grid[plain_best] / grid[chosen]))
                context += make_measurements("best stepsize without / with feedback", factor)
            if not is_tuned:
                context += make_measurements("best stepsize", "at the edge of the grid")
            claim = f"{scenario}, error feedback helps {condition}"
            verdicts.append(judge(claim, checks, _RULE, source=OURS, context=context))
        return verdicts


@dataclass(frozen=True)
class ElasticMomentumCNN(ElasticSoftmax):
    """Error feedback by stepsize and momentum, for a small CNN in shared memory.

    The images are reduced to 14 × 14 pixels, and each seed draws an initial model. Dense gradients
    are not run. Requires PyTorch.

    Parameters
    ----------
    steps, threads, share, momentum, stepsizes, seeds, rows
        See `ElasticSoftmax`.
    """

    steps: int = 400
    stepsizes: tuple[float, ...] = tuple(2.0**k for k in range(-6, 0))

    name: ClassVar[str] = "elastic-cnn-momentum"
    data: ClassVar[str] = FASHION_MNIST
    stand_in: ClassVar[str] = FASHION_MNIST
    _systems: ClassVar[tuple[str, ...]] = (_PLAIN, _FEEDBACK)
    _setting: ClassVar[str] = (
        "{threads} threads train a shared CNN on {data} with top-k gradients, with and without "
        "error feedback."
    )

    def _make_problem(self, data: str, seed: int) -> Problem:
        make_cnn = self.networks.cnn  # fails without PyTorch, before any download
        images, _ = load_images(data, self.rows)
        problem: Problem = make_cnn(images, self.threads, split="shared", batch=_BATCH, seed=seed)
        return problem
