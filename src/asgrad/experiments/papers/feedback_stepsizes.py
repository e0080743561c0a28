"""Error feedback by stepsize and momentum, on threads that share a model (arXiv 2001.05918)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.replay import replay
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError, check_choice, check_fraction
from asgrad.experiments.papers.error_feedback import ErrorFeedback
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.cautious_search import cautious_stepsize
from asgrad.experiments.papers.harness.curve_figure import plot_seeds
from asgrad.experiments.papers.harness.final_values import choose_by_other_seeds
from asgrad.experiments.papers.harness.image_perceptron import load_images
from asgrad.experiments.papers.harness.real_threads import (
    ThreadCase,
    ThreadExperiment,
    ThreadRuns,
    run_case,
)
from asgrad.experiments.papers.verdict import (
    LOSS_FACTOR,
    OURS,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.problems import Problem, Softmax
from asgrad.problems.datasets.download import FASHION_MNIST
from asgrad.trace.simulated_threads import OMISSIONS

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_DENSE = "dense"
_PLAIN = "top-k"
_FEEDBACK = "top-k with feedback"
_BATCH = 16
_TIMES = "gamma:scale=1,k=16+memory:write=0.01"
_PILOT_SEEDS = 100  # the settings of the simulated experiments were chosen on seeds below this
_RATIO = "loss without / with feedback"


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
    _rule: ClassVar[str] = (
        "final training loss, paired by seed, at the stepsizes that the other seeds choose"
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
        seeds = self._grid_seeds
        for seed, momentum, stepsize in product(seeds, self._momenta.values(), self.stepsizes):
            for system in self._systems:
                yield self._make_case(system, momentum, stepsize, seed)

    @property
    def n_cases(self) -> int:
        """Number of runs."""
        return len(self._grid_seeds) * len(self._momenta) * len(self.stepsizes) * len(self._systems)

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
            best = self._find_best(found, system, momentum)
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
                losses = self._get_values(found, system, momentum, seeds=self._grid_seeds)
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

    @property
    def _grid_seeds(self) -> range:
        """The seeds that run at every stepsize."""
        return self.seed_range(self.seeds)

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
        self,
        found: ThreadRuns,
        system: str,
        momentum: float,
        column: str = "loss",
        seeds: range | None = None,
    ) -> np.ndarray:
        """Return a measurement by seed and stepsize, with infinity for NaN and for missing runs."""
        seeds = seeds or self.seed_range(self.seeds)
        runs = [
            found.measured.get(self._make_case(system, momentum, stepsize, seed))
            for seed, stepsize in product(seeds, self.stepsizes)
        ]
        values = [run[column][0] if run else np.nan for run in runs]
        return np.where(np.isnan(values), np.inf, values).reshape(len(seeds), -1)

    def _find_best(self, found: ThreadRuns, system: str, momentum: float) -> int:
        """Return the index of the stepsize with the lowest median loss on the full grid."""
        losses = self._get_values(found, system, momentum, seeds=self._grid_seeds)
        return int(np.median(losses, axis=0).argmin())

    def _choose(self, found: ThreadRuns, system: str, momentum: float) -> np.ndarray:
        """Return the index of the stepsize at which each reported seed is scored."""
        losses = self._get_values(found, system, momentum)
        return choose_by_other_seeds(losses, np.isinf(losses))

    def _judge_scenario(self, found: ThreadRuns, scenario: str) -> list[Verdict]:
        """Compare top-k at its best stepsize with feedback at its own best, and at the same."""
        plain = self._get_values(found, _PLAIN, self._momenta[scenario])
        feedback = self._get_values(found, _FEEDBACK, self._momenta[scenario])
        plain_best = self._choose(found, _PLAIN, self._momenta[scenario])
        feedback_best = self._choose(found, _FEEDBACK, self._momenta[scenario])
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
            verdicts.append(judge(claim, checks, self._rule, source=OURS, context=context))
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


@dataclass(frozen=True)
class ElasticDelays(ElasticSoftmax):
    """Error feedback by stepsize and momentum, for a convex model on simulated threads.

    Each Hogwild! thread has its own processor, so the delays do not depend on the machine.

    Parameters
    ----------
    steps, threads, share, momentum, stepsizes, seeds, rows
        See `ElasticSoftmax`.
    """

    stepsizes: tuple[float, ...] = tuple(2.0**k for k in range(-6, 5))

    name: ClassVar[str] = "elastic-delays"
    note: ClassVar[str] = f"{ErrorFeedback.note}. {OMISSIONS}"
    _setting: ClassVar[str] = ElasticSoftmax._setting.replace(" threads", " simulated threads")

    def seed_range(self, count: int, skip: int = 0) -> range:
        """Return `count` seeds that no pilot run used, after the first `skip`."""
        return super().seed_range(count, _PILOT_SEEDS + skip)

    def measure(self, case: ThreadCase, data: str) -> Iterator[dict[str, Any]]:
        """Simulate the settings `case` on `data`; yield the final loss and the delays."""
        grid = self._get_replayed_stepsizes(case)
        losses, statistics = _replay_grid(self, data, case.recipe, case.seed, grid)
        yield {**statistics, "loss": losses[grid.index(case.stepsize)]}

    @property
    def _scored_steps(self) -> list[int]:
        """The steps over which the median loss is taken."""
        return [self.steps]

    def _get_replayed_stepsizes(self, case: ThreadCase) -> tuple[float, ...]:
        """Return the stepsizes that share a replay with `case`, which is faster than one each."""
        momentum = self.momentum if "momentum" in case.recipe else 0.0
        return tuple(stepsize * (1 - momentum) for stepsize in self.stepsizes)

    def _make_case(self, system: str, momentum: float, stepsize: float, seed: int) -> ThreadCase:
        case = super()._make_case(system, momentum, stepsize, seed)
        return replace(case, scheme="hogwild", recipe=case.recipe.replace("pure", "hogwild"))


@dataclass(frozen=True)
class ElasticDelaysCNN(ElasticDelays, ElasticMomentumCNN):
    """Error feedback by stepsize and momentum, for a small CNN on simulated threads.

    The network is that of `ElasticMomentumCNN`. Requires PyTorch.

    Parameters
    ----------
    steps, threads, share, momentum, stepsizes, rows
        See `ElasticSoftmax`.
    seeds : int
        Number of reported seeds, which run only at the chosen stepsizes.
    tuning_seeds : int
        Number of other seeds, which run at every stepsize.
    tuning_rule : {"cautious", "best"}
        "best" chooses the stepsize with the lowest median loss. If the next larger one ends at
        least 25% higher, "cautious" chooses the smallest stepsize within 5% of the best instead.
        With "best", a nearly unstable stepsize can win by luck and do worse on the reported seeds.
    """

    steps: int = 2000
    stepsizes: tuple[float, ...] = tuple(2.0**k for k in range(-7, -1))
    seeds: int = 12
    tuning_seeds: int = 2
    tuning_rule: str = field(default="cautious", kw_only=True)

    name: ClassVar[str] = "elastic-cnn-delays"
    _setting: ClassVar[str] = ElasticMomentumCNN._setting.replace(" threads", " simulated threads")
    _panels: ClassVar[str] = (
        "Loss of the tuning runs at each stepsize, without momentum (left) and with it (right)."
    )
    _rule: ClassVar[str] = (
        "median training loss in the last fifth, paired by seed, at the stepsizes that the tuning "
        "seeds choose"
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("tuning rule", self.tuning_rule, ("best", "cautious"))

    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield the tuning runs, and then the reported runs at the best stepsizes in `found`."""
        yield from super().cases(found)
        for seed, momentum in product(self.seed_range(self.seeds), self._momenta.values()):
            for system, tuned in ((_PLAIN, _PLAIN), (_FEEDBACK, _FEEDBACK), (_FEEDBACK, _PLAIN)):
                stepsize = self.stepsizes[self._find_best(found, tuned, momentum)]
                yield self._make_case(system, momentum, stepsize, seed)

    @property
    def n_cases(self) -> int:
        """Number of runs, if feedback changes the best stepsize."""
        return super().n_cases + 3 * self.seeds * len(self._momenta)

    @property
    def _grid_seeds(self) -> range:
        return self.seed_range(self.tuning_seeds, skip=self.seeds)

    @property
    def _scored_steps(self) -> list[int]:
        return sorted({round(share * self.steps) for share in np.linspace(0.8, 1, 5)})

    def _get_replayed_stepsizes(self, case: ThreadCase) -> tuple[float, ...]:
        return (case.stepsize,)

    def _find_best(self, found: ThreadRuns, system: str, momentum: float) -> int:
        if self.tuning_rule == "best":
            return super()._find_best(found, system, momentum)
        losses = self._get_values(found, system, momentum, seeds=self._grid_seeds)
        medians = dict(zip(self.stepsizes, np.median(losses, axis=0), strict=True))
        return self.stepsizes.index(cautious_stepsize(medians))

    def _choose(self, found: ThreadRuns, system: str, momentum: float) -> np.ndarray:
        return np.full(self.seeds, self._find_best(found, system, momentum))


@lru_cache(maxsize=3)  # the systems, whose cases alternate
def _replay_grid(
    experiment: ElasticDelays, data: str, recipe: str, seed: int, stepsizes: tuple[float, ...]
) -> tuple[np.ndarray, dict[str, Any]]:
    """Simulate one run; return its loss at each of the `stepsizes`, and its time and delays."""
    problem = experiment._make_problem(data, seed)
    trace = simulate(recipe, _TIMES, n_workers=problem.n_workers, steps=experiment.steps, seed=seed)
    steps = [0, *experiment._scored_steps]
    result = replay(trace, problem, stepsizes, evaluations=steps, threads=1)
    return np.median(result.loss[1:], axis=0), {
        "time": trace.summary.end_time,
        "delay": trace.delays.mean(),
        "median_delay": np.median(trace.delays),
    }
