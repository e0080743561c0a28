"""Which recipe reaches a target first: heats, the later ones among the fastest of the earlier."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from asgrad._runs.advice_result import TimeToTarget
from asgrad._runs.keys import BASELINE
from asgrad.errors import AsgradError
from asgrad.experiments.comparison.comparison import Comparison, compare
from asgrad.experiments.comparison.initial_grid import POWERS
from asgrad.problems import Problem
from asgrad.times import AnyTimes, Fixed
from asgrad.trace import Trace

_LOOKS = 50  # evaluations of a run
_FIRST_SEEDS, _FINAL_SEEDS = range(3), range(3, 18)
_COARSE = 2.0 ** np.array(POWERS)  # over L
_FINE = 2.0 ** np.arange(-5, 3, 0.5)
_BETWEEN = 2.0 ** (np.arange(-3, 4) / 8)  # times the best of a fine grid: up to its neighbours
_BESIDE = 2.0  # times as long and as short as the best of the first heat: what finalists try
_WIDEN = 6  # octaves
_GROWTH = 4.0  # of the horizon, while nobody is at the target
_EARLY = 0.15  # of the horizon: who is there sooner is seen too coarsely
_NEAR = 2.0  # times the fastest: who is no slower runs again
_FEWEST_FINALISTS, _MOST_FINALISTS = 5, 8  # few, if one seems to be far ahead: it may be luck
_PLAIN = "pure"  # runs again beside the baseline: a few seeds must not rule out what is simplest
_FINAL_LENGTH = 2.5  # times what the fastest took
_ROOM = 1.6  # times what the fastest takes, at least
_BUDGET = 40.0  # processor seconds of all heats: half a minute on two cores
_ASIDE = 8.0  # of them, for what theory needs to know
_OF_A_HEAT = 0.5  # of what is left of the others, while nobody is at the target
_TELLING = 1.0  # processor seconds of a heat from which the time of longer ones can be told


class _NotReachedError(AsgradError):
    """Nobody is at the target."""


@dataclass(frozen=True)
class TunedRecipe(TimeToTarget):
    """An arrival, and the trace of one of its runs."""

    trace: Trace


def sort_by_time(standings: Sequence[TunedRecipe]) -> list[TunedRecipe]:
    """Return standings by time, but none before the first, which ran with the most seeds."""
    return sorted(standings, key=lambda each: max(each.time, standings[0].time))


@dataclass(frozen=True)
class TuningRound:
    """How recipes did that ran for equally long."""

    standings: list[TunedRecipe]
    """The fastest first."""
    horizon: float
    run_seconds: float
    """Processor seconds that one recipe took with one seed."""

    @property
    def soonest(self) -> float:
        """When the fastest was at the target."""
        return self.standings[0].time


@dataclass
class CpuBudget:
    """How long a race may compute, and what was left out for that."""

    seconds: float
    """Of processors."""
    cuts: list[str] = field(default_factory=list)
    """In words, what was left out."""
    _began: float = field(default_factory=time.process_time)

    @property
    def left(self) -> float:
        """Processor seconds that are left, negative if more were taken."""
        return self.seconds - (time.process_time() - self._began)

    @property
    def of_heats(self) -> float:
        """How many of them heats may still take."""
        return self.left - _ASIDE

    def begin(self) -> None:
        """Count from now."""
        self._began = time.process_time()


@dataclass(frozen=True)
class Tuner:
    """Runs recipes on a problem until the first of them are at the target."""

    problem: Problem
    target: float
    stepsizes: Sequence[float] | None
    """By default a grid over 1/L."""
    until_time: float | None
    """How far runs go at most; by default as long as the computing can be waited for."""
    threads: int | None
    tell: Callable[[float], None] | None
    budget: CpuBudget = field(default_factory=lambda: CpuBudget(_BUDGET))

    def run(self, times: AnyTimes, recipes: Sequence[str], horizon: float) -> list[TunedRecipe]:
        """Return how all did, the fastest first; those came first who ran again with more seeds.

        The baseline is among them, also where it is none of the recipes: then it runs beside them,
        and does not decide how far they go.

        Raises
        ------
        AsgradError
            If nobody reaches the target.
        """
        self._prepare(times, recipes, 0.1 * horizon)
        try:
            first = self._until_reached(times, recipes, horizon, _FIRST_SEEDS, _COARSE)
        except _NotReachedError:
            if self.until_time is None or self.stepsizes:
                raise
            # The time may be enough for a stepsize between those of the coarse grid.
            first = self._until_reached(times, recipes, self.until_time, _FIRST_SEEDS, _FINE)
        while 0 < first.soonest < _EARLY * first.horizon and len(recipes) > 1:
            horizon = _FINAL_LENGTH * first.soonest
            first = self._until_reached(times, recipes, horizon, _FIRST_SEEDS, _COARSE)
        near = _NEAR * first.soonest + first.horizon / _LOOKS
        n_near = sum(each.time <= near for each in first.standings)
        count = min(max(n_near, _FEWEST_FINALISTS), _MOST_FINALISTS)
        finalists = [each.recipe for each in first.standings[:count]]
        simple = [each for each in (BASELINE, _PLAIN) if each in recipes]
        finalists += [each for each in simple if each not in finalists]
        longest = _FINAL_LENGTH * first.soonest
        near_best = self._beside(
            [each.stepsize for each in first.standings if each.recipe in finalists]
        )
        a_seed = first.run_seconds * len(finalists) * longest / first.horizon
        affordable = int(self.budget.of_heats / max(a_seed, 1e-9))
        seeds = _FINAL_SEEDS[: max(len(_FIRST_SEEDS), affordable)]
        if len(seeds) < len(_FINAL_SEEDS):
            self.budget.cuts.append(f"the fastest ran with {len(seeds)} seeds instead of 15")
        try:
            last = self._until_reached(times, finalists, longest, seeds, near_best)
        except _NotReachedError:
            self.budget.cuts.append(
                f"nobody got there within {longest:.3g} s when the fastest ran again with other "
                "seeds, so that noise decides whether this target is reached"
            )
            standings = first.standings
        else:
            slower = [each for each in first.standings if each.recipe not in finalists]
            standings = sort_by_time([*last.standings, *slower])
            if BASELINE in recipes:
                return self._sharper(times, standings, last, seeds)
        if BASELINE in recipes:
            return standings
        if self.until_time is not None:
            longest = min(longest, self.until_time)
        (base,) = self._standings(self._compare(times, [BASELINE], longest, seeds, _FINE, 0.05))
        if base.time < standings[0].time:
            return [base, *standings]
        return sort_by_time([*standings, base])

    def _sharper(
        self, times: AnyTimes, standings: list[TunedRecipe], last: TuningRound, seeds: Sequence[int]
    ) -> list[TunedRecipe]:
        """Return standings whose first tried stepsizes between those of the grid.

        So does a baseline that is near. With little noise a run is the faster the longer its steps,
        until it diverges: half an octave may be all by which somebody is ahead of it.
        """
        if self.stepsizes:
            return standings
        near, sharp = _NEAR * standings[0].time, list[TunedRecipe]()
        for each in standings:
            if each is standings[0] or (each.recipe == BASELINE and each.time <= near):
                grid = each.stepsize * self.problem.smoothness * _BETWEEN
                again = self._compare(times, [each.recipe], last.horizon, seeds, grid, 0.02)
                sharp.append(min(each, *self._standings(again), key=lambda one: one.time))
        sharp.sort(key=lambda one: one.time)
        tried = {each.recipe for each in sharp}
        return sort_by_time([*sharp, *(each for each in standings if each.recipe not in tried)])

    def _prepare(self, times: AnyTimes, recipes: Sequence[str], horizon: float) -> None:
        """Have all compiled that a heat needs, which would else seem to take long, and begin."""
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
        )
        self.budget.begin()

    def steps(self, recipe: str, likely: float, most: float) -> TunedRecipe:
        """Return how many steps a recipe without delays takes: its time where each takes a second.

        At first as many as are `likely` are tried, then more, up to `most`.
        """
        while True:
            found = self._compare(Fixed(), [recipe], likely, _FINAL_SEEDS[:3], _FINE, 0.05)
            standing = self._standings(found)[0]
            if math.isfinite(standing.time) or likely >= most or self.budget.left < -_ASIDE:
                return standing
            likely = min(likely * _GROWTH, most)

    def steps_of_late(self, found: TunedRecipe) -> TunedRecipe:
        """Return the steps of a recipe that was too slow for the last heat, with that one's seeds.

        What `steps` found with few stays where there is no time, or noise keeps others away.
        """
        if self.budget.left < 0:
            return found
        grid, most = self._beside([found.stepsize]), _FINAL_LENGTH * found.time
        again = self._compare(Fixed(), [found.recipe], most, _FINAL_SEEDS, grid, 0.05)
        standing = self._standings(again)[0]
        return standing if math.isfinite(standing.time) else found

    def _beside(self, stepsizes: Sequence[float]) -> np.ndarray:
        """Return a fine grid, over L, around the best stepsizes of the first heat."""
        found = np.array([each for each in stepsizes if math.isfinite(each)])
        if not found.size or self.stepsizes:
            return _FINE
        places = 2 * np.log2(found * self.problem.smoothness)
        beside = 2 * math.log2(_BESIDE)
        first, last = round(places.min() - beside), round(places.max() + beside)
        return 2.0 ** (0.5 * np.arange(first, last + 1))

    def _until_reached(
        self,
        times: AnyTimes,
        recipes: Sequence[str],
        horizon: float,
        seeds: Sequence[int],
        grid: np.ndarray,
    ) -> TuningRound:
        """Run recipes, for longer and longer, until one is at the target.

        It is to be there well before the end, so that those who are little slower are seen as well.
        Without a limit in time only as many go on, the nearest, as the budget allows; a heat that
        would take too long even so is given up before it begins.
        """
        share, before, gone = 0.2, (0.0, math.nan), list[TunedRecipe]()
        while True:
            if self.until_time is not None:
                horizon = min(horizon, self.until_time)
            left = self.budget.left
            found = self._compare(times, recipes, horizon, seeds, grid, share)
            standings = self._standings(found)
            took, soonest = left - self.budget.left, standings[0].time
            now = horizon, self._nearest(found)[1]
            growth, count = _GROWTH if math.isinf(soonest) else _ROOM, len(recipes)
            if self.until_time is not None:
                last = horizon == self.until_time
            elif took > _TELLING:
                count = self._affordable(count, took, growth)
                least = took * self._least_horizon(before, now) / horizon
                least *= min(1.0, _FEWEST_FINALISTS / len(recipes))
                last = count == 0 or least > self.budget.of_heats
            else:
                last = False
            if soonest <= horizon / (1.0 if last else _ROOM):
                a_run = took / (len(recipes) * len(seeds))
                return TuningRound(sort_by_time([*standings, *gone]), horizon, a_run)
            if last:
                raise self._not_reached(found, horizon)
            if count < len(recipes):
                self.budget.cuts.append(
                    f"{len(recipes) - count} methods far from the target were given up after "
                    f"{horizon:.3g} s of the workers"
                )
                gone += standings[count:]
                recipes = [each.recipe for each in standings[:count]]
            horizon *= growth
            share, before = 0.5 * share, now

    def _affordable(self, n_recipes: int, took: float, growth: float) -> int:
        """Return how many recipes can run for longer by a factor; 0 if those are too few."""
        allowed = _OF_A_HEAT * self.budget.of_heats
        count = min(n_recipes, int(n_recipes * allowed / (growth * took)))
        return count if count >= min(n_recipes, _FEWEST_FINALISTS) else 0

    def _least_horizon(self, before: tuple[float, float], now: tuple[float, float]) -> float:
        """Return how long runs must be at least, from how far those of two lengths came.

        The logarithm of what is reached falls ever more slowly: at first by what is learnt fast,
        then by what is learnt slowly, and in the end noise keeps it up. So it falls no faster than
        between the two.
        """
        (first, high), (horizon, low) = before, now
        if not 0 < self.target < low < high:  # it is there, or nothing is known
            return horizon
        return horizon + (horizon - first) * math.log(low / self.target) / math.log(high / low)

    def _compare(
        self,
        times: AnyTimes,
        recipes: Sequence[str],
        horizon: float,
        seeds: Sequence[int],
        grid: np.ndarray,
        share: float,
    ) -> Comparison:
        """Compare recipes by their time to the target; report a share of all the work.

        `grid` is over L, and for problems whose stepsizes are not given.
        """
        tell, given = self.tell, self.stepsizes
        found = compare(
            self.problem,
            times,
            list(recipes),
            stepsizes=given or (grid / self.problem.smoothness).tolist(),
            max_grid_extensions=0 if given else round(_WIDEN / math.log2(grid[1] / grid[0])),
            seeds=seeds,
            until_time=horizon,
            metric="time_to_target",
            target=self.target,
            evaluations=_LOOKS,
            threads=self.threads,
            progress=None if tell is None else lambda done: tell(share * done),
        )
        if not found.complete:
            raise KeyboardInterrupt
        return found

    def _standings(self, found: Comparison) -> list[TunedRecipe]:
        """Return what a comparison came to, the fastest first."""
        seeds = {cell.seed for cell in found.cells}
        return [
            TunedRecipe(
                line.method,
                line.stepsize,
                *line.times_to_target[0],
                n_seeds=len(seeds),
                trace=found.traces[line.method, min(seeds)],
            )
            for line in found.lines
        ]

    def _nearest(self, found: Comparison) -> tuple[str, float]:
        """Return which recipe came nearest to the target, and how near."""
        ends = {line.method: float(getattr(line, found.rule.measure)) for line in found.lines}
        return min(ends.items(), key=lambda end: math.inf if math.isnan(end[1]) else end[1])

    def _not_reached(self, found: Comparison, horizon: float) -> AsgradError:
        """Say what can be reached instead."""
        measure = found.rule.judged
        nearest, value = self._nearest(found)
        return _NotReachedError(
            f"advise: no method and stepsize reaches {measure.symbol} ≤ {self.target:.4g} within "
            f"{horizon:.4g} s of these workers; the nearest, {nearest}, gets to "
            f"{measure.text(value)}. Ask for no more than that, take larger batches, or "
            "give the workers more time: until_time=..., --until-time."
        )
