"""Base class of experiments that tune the stepsize of several systems and rerun them on new seeds.

A system is one of the compared training methods: a recipe, a shared-memory scheme or a scheduling
rule.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.errors import DivergedError
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment, RunMetrics
from asgrad.experiments.papers.harness.tuned_verdicts import (
    SystemOutcome,
    SystemOutcomes,
    draw_outcomes,
)
from asgrad.experiments.papers.verdict import Verdict
from asgrad.experiments.statistics import trailing_median

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_EXTENSIONS = 6  # doublings or halvings beyond the initial grid


@dataclass(frozen=True)
class TunedCase:
    """Configuration of one training run: scenario, compared method (`system`), stepsize and seed.

    `stage` is "tuning" in the stepsize search, "final" for the reported runs in virtual time, and
    "threads" for their repetition on real threads.
    """

    scenario: str
    system: str
    stepsize: float
    seed: int
    stage: str


TunedRuns = MeasuredRuns[TunedCase]


@dataclass(frozen=True, kw_only=True)
class TunedExperiment(MultiRunExperiment[TunedCase]):
    """Experiment that tunes every system in virtual time and reports results on other seeds.

    Parameters
    ----------
    stepsizes : tuple of float
        Initial grid. It is extended by factors of 2 while the best stepsize is at an edge, and then
        refined by a factor of √2 on both sides of the best.
    tuning_seeds : int
        Number of seeds of the search. The worst one counts, which excludes unstable stepsizes.
    seeds : int
        Number of further seeds, which give the results.
    rows : int
        Maximum number of training images, and of test images.
    """

    stepsizes: tuple[float, ...] = (0.05, 0.1, 0.2, 0.4)
    tuning_seeds: int = 3
    seeds: int = 12
    rows: int = 10_000

    case_type: ClassVar[type] = TunedCase
    data: ClassVar[str] = "fashion-mnist"
    stand_in: ClassVar[str] = "fashion-mnist"
    axis: ClassVar[str] = "step"
    """"step" or "time": the quantity that is equal at the end of all runs."""
    plotted: ClassVar[str] = "time"
    """"step" or "time": the horizontal axis of the curves."""
    evaluations: ClassVar[int] = 50
    """Number of evaluations per run, besides that of the initial model."""
    _panels: ClassVar[str] = (
        "Left: loss at the tuned stepsize. Right: the worst final loss of the tuning runs at each "
        "stepsize; a large dot marks the tuned one."
    )

    @property
    def scenarios(self) -> tuple[str, ...]:
        """Names of the scenarios in which all methods are compared; by default one, unnamed."""
        return ("",)

    @property
    @abstractmethod
    def systems(self) -> dict[str, str]:
        """The recipe, shared-memory scheme or elastic rule of each compared method, by label."""

    @abstractmethod
    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the settings `case` on the dataset `data`, and evaluate the model on the way.

        `marks` lists when to evaluate, as fractions of the run. Returns the "time", "step", "loss"
        and "accuracy" of each evaluation.
        """

    @abstractmethod
    def check_claims(self, outcomes: SystemOutcomes) -> list[Verdict]:
        """Return the verdicts on the experiment's claims, given the tuned systems' `outcomes`."""

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True if the tuned stepsize of `system` in `scenario` is tried on real threads."""
        return False

    def initial_grid(self, system: str) -> list[float]:
        """Return the first stepsizes to try for `system`, in ascending order."""
        return sorted(set(self.stepsizes))

    def cases(self, found: TunedRuns) -> Iterator[TunedCase]:
        """Yield each system's stepsize search and final runs, given the results in `found`."""
        for pair in product(self.scenarios, self.systems):
            yield from self._search(found, *pair)
            best = self._choose_stepsize(_search_losses(found, *pair))
            for stage in ("final", "threads") if self.runs_on_threads(*pair) else ("final",):
                for seed in self.seed_range(self.seeds, skip=self.tuning_seeds):
                    yield TunedCase(*pair, best, seed, stage)

    @property
    def n_cases(self) -> int:
        """Estimated number of runs, if no grid is extended and two stepsizes need all seeds."""
        search = len(self.stepsizes) + 2 * self.tuning_seeds
        pairs = product(self.scenarios, self.systems)
        return sum(search + self.seeds * (1 + self.runs_on_threads(*pair)) for pair in pairs)

    def measure(self, case: TunedCase, data: str) -> Iterator[dict[str, Any]]:
        """Train with the settings `case` on `data`, and return the metrics of each evaluation.

        A run of the stepsize search is evaluated only in its last fifth.
        """
        marks = np.linspace(0, 1, self.evaluations + 1)
        if case.stage == "tuning":
            marks = marks[-(self.evaluations // 5) :]
        try:
            with np.errstate(all="ignore"):
                rows = list(self.train(case, data, marks))
        except DivergedError:
            rows = [{"time": math.nan, "step": 0, "loss": math.inf, "accuracy": 0.0}] * marks.size
        return iter(rows)

    def judge(self, found: TunedRuns) -> list[Verdict]:
        """Check the claims, and the tuned stepsizes on real threads, for the runs `found`."""
        outcomes = self._summarize(found)
        return [*self.check_claims(outcomes), *outcomes.check_threads()]

    def draw(self, found: TunedRuns) -> Figure:
        """Return a figure of the loss curves and the stepsize searches of the runs `found`."""
        return draw_outcomes(self._summarize(found), self.plotted)

    def table(self, found: TunedRuns) -> list[dict[str, Any]]:
        """Return one row per scenario and system of the runs `found`."""
        return self._summarize(found).table()

    def _choose_stepsize(self, worst: Mapping[float, float]) -> float:
        """Return the tuned stepsize, given the `worst` loss of the tuning seeds at each."""
        return best_stepsize(worst)

    def _search(self, runs: TunedRuns, scenario: str, system: str) -> Iterator[TunedCase]:
        """Yield the runs that find the stepsize whose worst seed has the lowest loss."""

        def attempt(*stepsizes: float) -> Iterator[TunedCase]:
            for stepsize in stepsizes:
                tried[stepsize] = -math.inf
                for seed in self.seed_range(self.tuning_seeds):
                    yield (case := TunedCase(scenario, system, stepsize, seed, "tuning"))
                    tried[stepsize] = max(tried[stepsize], tuning_loss(runs.measured[case]))
                    if best() != stepsize:
                        break  # another seed cannot lower the worst loss

        def best() -> float:
            return best_stepsize(tried)

        tried: dict[float, float] = {}
        grid = self.initial_grid(system)
        middle = grid[len(grid) // 2]  # a good first stepsize saves the seeds of the others
        yield from attempt(*sorted(grid, key=lambda stepsize: abs(math.log(stepsize / middle))))
        for _ in range(MAX_EXTENSIONS):
            if best() in (min(tried), max(tried)):
                yield from attempt(best() / 2 if best() == min(tried) else best() * 2)
        refined = (float(f"{best() * 2**power:.3g}") for power in (-0.5, 0.5))
        yield from attempt(*(stepsize for stepsize in refined if stepsize not in tried))

    def _summarize(self, runs: TunedRuns) -> SystemOutcomes:
        """Return the results of every system at its tuned stepsize."""
        outcomes: dict[str, dict[str, SystemOutcome]] = {
            scenario: {} for scenario in self.scenarios
        }
        for scenario, system in product(self.scenarios, self.systems):
            search = _search_losses(runs, scenario, system)
            stepsize = self._choose_stepsize(search)
            outcomes[scenario][system] = SystemOutcome(
                stepsize,
                search,
                runs.of(scenario=scenario, system=system, stepsize=stepsize, stage="final"),
                runs.of(scenario=scenario, system=system, stage="threads"),
            )
        return SystemOutcomes(outcomes, self.axis)


def worst_losses(losses: Iterable[tuple[float, float]]) -> dict[float, float]:
    """Return the highest loss by ascending stepsize, given the (stepsize, loss) of tuning runs."""
    worst: dict[float, float] = {}
    for stepsize, loss in losses:
        worst[stepsize] = max(loss, worst.get(stepsize, -math.inf))
    return dict(sorted(worst.items()))


def best_stepsize(worst: Mapping[float, float]) -> float:
    """Return the stepsize with the lowest loss in `worst`; the smallest one of a tie."""
    return min(sorted(worst), key=worst.__getitem__)


def tuning_loss(run: RunMetrics) -> float:
    """Return the final loss of a tuning run, which holds only its last fifth."""
    return trailing_median(run["loss"], window=1.0)


def _search_losses(runs: TunedRuns, scenario: str, system: str) -> dict[float, float]:
    """Return the `worst_losses` of a system's tuning runs."""
    return worst_losses(
        (case.stepsize, tuning_loss(run))
        for case, run in runs.measured.items()
        if (case.scenario, case.system, case.stage) == (scenario, system, "tuning")
    )
