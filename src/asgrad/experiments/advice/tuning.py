"""Finding the recipe that reaches a target first, within a CPU budget.

A first round runs all candidates with a coarse grid and few seeds. A final round reruns the fastest
with a fine grid and more seeds. The winner is then tried between grid points, and so is `sync` if
it is at most twice as slow. `horizon` is always a run length in virtual seconds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from asgrad.errors import AsgradError
from asgrad.experiments.comparison.comparison import compare
from asgrad.experiments.comparison.initial_grid import POWERS
from asgrad.experiments.comparison.result import Comparison
from asgrad.experiments.comparison.selection import BASELINE, SUSTAINED, TIME_TO_TARGET
from asgrad.problems import Problem
from asgrad.times import AnyTimes, Fixed
from asgrad.trace import Trace

_EVALUATIONS = 50  # per run
_FIRST_SEEDS, _FINAL_SEEDS = range(3), range(3, 18)
_COARSE = 2.0 ** np.array(POWERS)  # in units of 1/L
_FINE = 2.0 ** np.arange(-5, 3, 0.5)
_BETWEEN = 2.0 ** (np.arange(-3, 4) / 8)  # factors that reach the neighbors on the fine grid
_FINAL_RANGE = 2.0  # finalists try stepsizes within this factor of the first round's best
_EXTENSION_OCTAVES = 6  # how far a grid may be extended
_GROWTH = 4.0  # factor by which the horizon grows while no recipe reaches the target
_EARLY = 0.15  # a time below this fraction of the horizon is resolved too coarsely
_NEAR = 2.0  # recipes within this factor of the fastest are finalists
_MIN_FINALISTS, _MAX_FINALISTS = 5, 8  # a minimum, since a large lead may be luck
_PLAIN = "pure"  # always a finalist, like the baseline: a few seeds must not rule out the simplest
FINAL_LENGTH = 2.5  # horizon of the final round over the fastest time
_HEADROOM = 1.6  # minimum horizon over the fastest time
_BUDGET = 40.0  # CPU seconds in total: about half a minute on two cores
_RESERVE = 8.0  # CPU seconds reserved for measuring the step complexity
_ROUND_FRACTION = 0.5  # fraction of the remaining budget that one longer round may use
_MEASURABLE = 1.0  # CPU seconds above which a round's cost can be extrapolated


class _NotReachedError(AsgradError):
    """No recipe reached the target within the allowed run length."""


@dataclass(frozen=True)
class TimeToTarget:
    """The time that a recipe needs to reach the target at its best stepsize.

    Attributes
    ----------
    recipe : str
        The recipe with its parameters, as accepted by `simulate`, `compare` and `train`.
    stepsize : float
        The stepsize that reached the target first; NaN if every stepsize diverged.
    time : float
        Median time to target over seeds, in seconds; infinity if the runs ended earlier.
    min_time, max_time : float
        Minimum and maximum time over seeds.
    n_seeds : int
        Number of seeds. Recipes that were slow in the first tuning round have fewer.
    """

    recipe: str
    stepsize: float
    time: float
    min_time: float
    max_time: float
    n_seeds: int


@dataclass(frozen=True)
class TunedRecipe(TimeToTarget):
    """A recipe's time to target, with the trace of one of its runs."""

    trace: Trace


def sort_by_time(entries: Sequence[TunedRecipe]) -> list[TunedRecipe]:
    """Sort recipes by time to target, but keep the first in front: it ran with the most seeds."""
    return sorted(entries, key=lambda entry: max(entry.time, entries[0].time))


@dataclass(frozen=True)
class TuningRound:
    """The results of a tuning round, in which all recipes ran for `horizon` virtual seconds."""

    entries: list[TunedRecipe]
    """The tuned recipes, fastest first."""
    horizon: float
    run_seconds: float
    """CPU seconds per recipe and seed."""

    @property
    def best_time(self) -> float:
        """The time to target of the fastest recipe."""
        return self.entries[0].time


@dataclass
class CpuBudget:
    """The CPU time available for tuning, and the shortcuts taken to stay within it."""

    seconds: float
    """Total CPU seconds."""
    shortcuts: list[str] = field(default_factory=list)
    """A description of each shortcut, for the user."""
    _start: float = field(default_factory=time.process_time)

    @property
    def left(self) -> float:
        """Remaining CPU seconds; negative if the budget is exceeded."""
        return self.seconds - (time.process_time() - self._start)

    @property
    def left_for_rounds(self) -> float:
        """Remaining CPU seconds for tuning, without the reserve for measuring step complexity."""
        return self.left - _RESERVE

    def begin(self) -> None:
        """Start counting CPU time against the budget from now."""
        self._start = time.process_time()


@dataclass(frozen=True)
class Tuner:
    """The search for the recipe and stepsize that reach a target first, using ever longer runs."""

    problem: Problem
    target: float
    stepsizes: Sequence[float] | None
    """The user's grid; None for a default grid in units of 1/L."""
    until_time: float | None
    """Maximum run length in virtual seconds; None to let the CPU budget decide."""
    threads: int | None
    progress: Callable[[float], None] | None
    budget: CpuBudget = field(default_factory=lambda: CpuBudget(_BUDGET))

    def run(self, times: AnyTimes, recipes: Sequence[str], horizon: float) -> list[TunedRecipe]:
        """Tune all recipes and return them fastest first, led by the winner of the final round.

        Parameters
        ----------
        times : AnyTimes
            Worker time model.
        recipes : sequence of str
            The candidates. If the baseline is not among them, it is run separately and added to the
            result, without affecting the horizon.
        horizon : float
            Length of the first runs.

        Raises
        ------
        AsgradError
            If no recipe reaches the target.
        """
        self._prepare(times, recipes, 0.1 * horizon)
        try:
            first = self._until_reached(times, recipes, horizon, _FIRST_SEEDS, _COARSE)
        except _NotReachedError:
            if self.until_time is None or self.stepsizes:
                raise
            # A stepsize between those of the coarse grid may still reach the target in time.
            first = self._until_reached(times, recipes, self.until_time, _FIRST_SEEDS, _FINE)
        while 0 < first.best_time < _EARLY * first.horizon and len(recipes) > 1:
            horizon = FINAL_LENGTH * first.best_time
            first = self._until_reached(times, recipes, horizon, _FIRST_SEEDS, _COARSE)
        near = _NEAR * first.best_time + first.horizon / _EVALUATIONS
        n_near = sum(entry.time <= near for entry in first.entries)
        count = min(max(n_near, _MIN_FINALISTS), _MAX_FINALISTS)
        finalists = [entry.recipe for entry in first.entries[:count]]
        simple = [entry for entry in (BASELINE, _PLAIN) if entry in recipes]
        finalists += [entry for entry in simple if entry not in finalists]
        longest = FINAL_LENGTH * first.best_time
        near_best = self._grid_around(
            [entry.stepsize for entry in first.entries if entry.recipe in finalists]
        )
        seed_cost = first.run_seconds * len(finalists) * longest / first.horizon
        affordable = int(self.budget.left_for_rounds / max(seed_cost, 1e-9))
        seeds = _FINAL_SEEDS[: max(len(_FIRST_SEEDS), affordable)]
        if len(seeds) < len(_FINAL_SEEDS):
            self.budget.shortcuts.append(
                f"the fastest methods ran with {len(seeds)} seeds instead of 15"
            )
        try:
            last = self._until_reached(times, finalists, longest, seeds, near_best)
        except _NotReachedError:
            self.budget.shortcuts.append(
                "the first round's results are shown, because no method reached the target "
                f"within {longest:.3g} s with other seeds, so reaching it depends on the noise"
            )
            entries = first.entries
        else:
            slower = [entry for entry in first.entries if entry.recipe not in finalists]
            entries = sort_by_time([*last.entries, *slower])
            if BASELINE in recipes:
                return self._refine(times, entries, last, seeds)
        if BASELINE in recipes:
            return entries
        if self.until_time is not None:
            longest = min(longest, self.until_time)
        (base,) = self._rank(self._compare(times, [BASELINE], longest, seeds, _FINE, 0.05))
        if base.time < entries[0].time:
            return [base, *entries]
        return sort_by_time([*entries, base])

    def _refine(
        self, times: AnyTimes, entries: list[TunedRecipe], last: TuningRound, seeds: Sequence[int]
    ) -> list[TunedRecipe]:
        """Retune the winner, and the baseline if it is close, between the grid's stepsizes.

        With little noise, a run gets faster with larger stepsizes until it diverges, so half an
        octave of grid resolution can account for a method's entire lead.
        """
        if self.stepsizes:
            return entries
        near, refined = _NEAR * entries[0].time, list[TunedRecipe]()
        for entry in entries:
            if entry is entries[0] or (entry.recipe == BASELINE and entry.time <= near):
                grid = entry.stepsize * self.problem.smoothness * _BETWEEN
                rerun = self._compare(times, [entry.recipe], last.horizon, seeds, grid, 0.02)
                refined.append(min(entry, *self._rank(rerun), key=lambda item: item.time))
        refined.sort(key=lambda item: item.time)
        tried = {entry.recipe for entry in refined}
        return sort_by_time([*refined, *(entry for entry in entries if entry.recipe not in tried)])

    def _prepare(self, times: AnyTimes, recipes: Sequence[str], horizon: float) -> None:
        """Compile all kernels with a short run, and only then start counting CPU time."""
        compare(
            self.problem,
            times,
            list(recipes),
            stepsizes=[min(self.stepsizes or [_COARSE[0] / self.problem.smoothness])],
            seeds=[0],
            until_time=horizon,
            target=self.target,
            evaluations=1,
            threads=self.threads,
            protocol="grid",
        )
        self.budget.begin()

    def steps_to_target(self, recipe: str, initial_steps: float, max_steps: float) -> TunedRecipe:
        """Count the steps in which a delay-free `recipe` reaches the target at its best stepsize.

        Every step takes one second, so the `time` of the result is the step count. Runs start with
        `initial_steps` steps and are lengthened up to `max_steps`. As in the theory, the first
        crossing counts.
        """
        while True:
            comparison = self._compare(
                Fixed(), [recipe], initial_steps, _FINAL_SEEDS[:3], _FINE, 0.05, TIME_TO_TARGET
            )
            tuned = self._rank(comparison)[0]
            if (
                math.isfinite(tuned.time)
                or initial_steps >= max_steps
                or self.budget.left < -_RESERVE
            ):
                return tuned
            initial_steps = min(initial_steps * _GROWTH, max_steps)

    def refine_steps(self, estimate: TunedRecipe) -> TunedRecipe:
        """Rerun `estimate`, a step count from a few seeds, with the seeds of the final round.

        This is for a recipe that was too slow for that round. The estimate is kept if the budget is
        exhausted or the rerun misses the target.
        """
        if self.budget.left < 0:
            return estimate
        grid, length = self._grid_around([estimate.stepsize]), FINAL_LENGTH * estimate.time
        rerun = self._compare(Fixed(), [estimate.recipe], length, _FINAL_SEEDS, grid, 0.05)
        tuned = self._rank(rerun)[0]
        return tuned if math.isfinite(tuned.time) else estimate

    def _grid_around(self, stepsizes: Sequence[float]) -> np.ndarray:
        """Return a fine grid, in units of 1/L, around the best stepsizes of the first round."""
        finite = np.array([stepsize for stepsize in stepsizes if math.isfinite(stepsize)])
        if not finite.size or self.stepsizes:
            return _FINE
        indices = 2 * np.log2(finite * self.problem.smoothness)
        margin = 2 * math.log2(_FINAL_RANGE)
        first, last = round(indices.min() - margin), round(indices.max() + margin)
        return 2.0 ** (0.5 * np.arange(first, last + 1))

    def _until_reached(
        self,
        times: AnyTimes,
        recipes: Sequence[str],
        horizon: float,
        seeds: Sequence[int],
        grid: np.ndarray,
    ) -> TuningRound:
        """Run the recipes ever longer, from `horizon` seconds on, until one reaches the target.

        It must do so well before the end, so that slightly slower recipes are measured too. Without
        a time limit, only as many recipes as the CPU budget allows continue, those closest to the
        target. A round that would exceed the budget even then is not started.
        """
        fraction, before, dropped = 0.2, (0.0, math.nan), list[TunedRecipe]()
        while True:
            if self.until_time is not None:
                horizon = min(horizon, self.until_time)
            left = self.budget.left
            comparison = self._compare(times, recipes, horizon, seeds, grid, fraction)
            entries = self._rank(comparison)
            cost, best_time = left - self.budget.left, entries[0].time
            now = horizon, self._find_closest(comparison)[1]
            growth, count = _GROWTH if math.isinf(best_time) else _HEADROOM, len(recipes)
            if self.until_time is not None:
                is_last = horizon == self.until_time
            elif cost > _MEASURABLE:
                count = self._count_affordable(count, cost, growth)
                min_cost = cost * self._min_horizon(before, now) / horizon
                min_cost *= min(1.0, _MIN_FINALISTS / len(recipes))
                is_last = count == 0 or min_cost > self.budget.left_for_rounds
            else:
                is_last = False
            if best_time <= horizon / (1.0 if is_last else _HEADROOM):
                run_cost = cost / (len(recipes) * len(seeds))
                return TuningRound(sort_by_time([*entries, *dropped]), horizon, run_cost)
            if is_last:
                raise self._make_miss_error(comparison, horizon)
            if count < len(recipes):
                self.budget.shortcuts.append(
                    f"{len(recipes) - count} methods far from the target were dropped after "
                    f"{horizon:.3g} simulated seconds"
                )
                dropped += entries[count:]
                recipes = [entry.recipe for entry in entries[:count]]
            horizon *= growth
            fraction, before = 0.5 * fraction, now

    def _count_affordable(self, n_recipes: int, cost: float, growth: float) -> int:
        """Return how many recipes the CPU budget allows in a round that is `growth` times longer.

        The last round ran `n_recipes` recipes in `cost` CPU seconds. Returns 0 if too few are
        affordable.
        """
        allowed = _ROUND_FRACTION * self.budget.left_for_rounds
        count = min(n_recipes, int(n_recipes * allowed / (growth * cost)))
        return count if count >= min(n_recipes, _MIN_FINALISTS) else 0

    def _min_horizon(self, before: tuple[float, float], now: tuple[float, float]) -> float:
        """Extrapolate a lower bound on the run length that reaches the target.

        `before` and `now` are the (run length, best metric value) of the last two rounds. The
        logarithm of the metric falls ever more slowly: fast directions converge first, then slow
        ones, and finally noise dominates. So it falls no faster than between these two rounds.
        """
        (first, high), (horizon, low) = before, now
        if not 0 < self.target < low < high:  # target reached, or no usable slope
            return horizon
        return horizon + (horizon - first) * math.log(low / self.target) / math.log(high / low)

    def _compare(
        self,
        times: AnyTimes,
        recipes: Sequence[str],
        horizon: float,
        seeds: Sequence[int],
        grid: np.ndarray,
        fraction: float,
        metric: str = SUSTAINED,
    ) -> Comparison:
        """Tune recipes for the time to target `metric`; this is `fraction` of the progress.

        `grid` is in units of 1/L, and is ignored if the user gave stepsizes.
        """
        progress, given = self.progress, self.stepsizes
        n_extensions = 0 if given else round(_EXTENSION_OCTAVES / math.log2(grid[1] / grid[0]))
        comparison = compare(
            self.problem,
            times,
            list(recipes),
            stepsizes=given or (grid / self.problem.smoothness).tolist(),
            max_grid_extensions=n_extensions,
            seeds=seeds,
            until_time=horizon,
            metric=metric,
            target=self.target,
            evaluations=_EVALUATIONS,
            threads=self.threads,
            protocol="grid",
            progress=None if progress is None else lambda done: progress(fraction * done),
        )
        if not comparison.complete:
            raise KeyboardInterrupt
        return comparison

    def _rank(self, comparison: Comparison) -> list[TunedRecipe]:
        """Return the tuned recipes of a comparison, fastest first."""
        seeds = {cell.seed for cell in comparison.cells}
        return [
            TunedRecipe(
                summary.method,
                summary.stepsize,
                *summary.times_to_target[0],
                n_seeds=len(seeds),
                trace=comparison.traces[summary.method, min(seeds)],
            )
            for summary in comparison.lines
        ]

    def _find_closest(self, comparison: Comparison) -> tuple[str, float]:
        """Return the recipe that ended closest to the target, and its final value."""
        metric = comparison.rule.metric_name
        finals = {summary.method: float(getattr(summary, metric)) for summary in comparison.lines}
        return min(finals.items(), key=lambda item: math.inf if math.isnan(item[1]) else item[1])

    def _make_miss_error(self, comparison: Comparison, horizon: float) -> AsgradError:
        """Return the error for a missed target, with the best value that was reached."""
        metric = comparison.rule.metric
        nearest, value = self._find_closest(comparison)
        return _NotReachedError(
            f"advise: no method and stepsize reaches {metric.symbol} ≤ {self.target:.4g} "
            f"within {horizon:.4g} simulated seconds; the closest, {nearest}, reaches "
            f"{metric.text(value)}. Raise the target, use larger batches, or allow more time "
            "with until_time (--until-time)."
        )
