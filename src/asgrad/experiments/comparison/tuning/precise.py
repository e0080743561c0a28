"""The rounds that `precise` adds to those of `race.py`.

The race loses most where the best parameters were not tried, or only at a poor stepsize.

6. Five seeds: the values that differ from the leader's in one parameter, counts halfway to the
   adjacent ones, values beyond an edge, and those that make the method a simpler one, such as
   `sync`. Each moves in steps of √2 to its own best stepsize.
7. Those seeds and ten more: the leading values and the best simpler method, in steps of 2^¼. Then
   round 6 continues around the new leader.
8. 64 seeds: the leading values again. Unless the times around the leader are flat, its step is
   halved twice. The last step must be below the allowance, because near divergence the time is
   inversely proportional to the stepsize.

The score is the mean log time of the middle quarter of the seeds, since verdicts test medians.
Parameters that are not counts keep their listed values.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import fmean
from typing import ClassVar, NamedTuple

from asgrad.experiments.comparison.replays.executor import Search
from asgrad.experiments.comparison.tuning.halving import Candidate
from asgrad.experiments.comparison.tuning.race import RaceSearch
from asgrad.experiments.comparison.tuning.scores import FAILED
from asgrad.experiments.comparison.variants.parameters import Values


class _Round(NamedTuple):
    step: float  # between stepsizes, in powers of √2
    n_values: int | None  # that enter and move
    limit: float  # on their time, as a multiple of the leader's


_ROUNDS = {6: _Round(1, None, math.inf), 7: _Round(0.5, 5, 1.5), 8: _Round(0.5, 3, 1.15)}
_MAX_MOVES, _MAX_LEADERS = 6, 3
_STEEP = 1.05  # a neighbor that is this much slower may hide a better stepsize halfway
_TRIM = 0.375  # the share of the seeds on each side that a score omits


class PreciseSearch(RaceSearch):
    """A race that continues with more seeds and finer steps."""

    _seeds: ClassVar = RaceSearch._seeds | {6: slice(1, 6), 7: slice(1, 16), 8: slice(None)}

    def refine(self) -> Search:
        """Request the remaining runs, after `run`."""
        yield [super().refine()]
        if self.score is FAILED:
            return
        raced, self._scores[6] = self.best, {}
        special = self._space.list_special(raced.value)
        for _ in range(_MAX_LEADERS):
            near = dict.fromkeys([*self._list_near(), *special])
            if not (values := [value for value in near if not self._rank(6, value)]):
                break
            yield [self._search_stepsize(value) for value in values if not self._rank(1, value)]
            starts = [(self._rank(3, value) or self._rank(1, value))[0] for value in values]
            yield [self._climb(6, starts)]
            simpler = [c for c in self._rank(6) if c.value in special][:1]
            leading = self._list_leading(6, _ROUNDS[7])
            yield [self._climb(7, [raced, *leading, *simpler], [c.value for c in simpler])]
        yield [self._climb(8, self._list_leading(7, _ROUNDS[8]))]
        for step in (0.25, 0.125):
            sides = {self._scale(self.best, steps) for steps in (-2 * step, 2 * step)}
            if any(self._get_lag(8, c, self.best) > _STEEP for c in sides & self._scores[8].keys()):
                yield [self._enter(8, [self._scale(self.best, steps) for steps in (-step, step)])]
        for earlier in (7, 6):
            if self.score is FAILED:  # one seed on which all fail must not disqualify the method
                self._choose(earlier)

    def _list_near(self) -> list[Values]:
        """Return the leader's value, those around it, and those that did well in round 1."""
        value, tried = self.best.value, {candidate.value for candidate in self._scores[1]}
        near = [value, *self._space.list_near(value, tried), *self._find_values_beyond(value)]
        return near + [c.value for c in self._list_promising(1, self.score.time)]

    def _climb(
        self, number: int, candidates: Iterable[Candidate], kept: Iterable[Values] = ()
    ) -> Search:
        """Enter `candidates`, and move the leading and the `kept` values to their best stepsize."""
        each = _ROUNDS[number]
        for _ in range(_MAX_MOVES):
            yield [self._enter(number, candidates)]
            moving = [*self._list_leading(number, each), *(self._rank(number, v)[0] for v in kept)]
            near = [self._scale(c, steps) for c in moving for steps in (-each.step, each.step)]
            if not (candidates := [c for c in near if c not in self._scores[number]]):
                return

    def _list_leading(self, number: int, each: _Round) -> list[Candidate]:
        """Return the best candidate in round `number` of each value that qualifies for `each`.

        Values with equal scores, such as two limits that no delay reaches, count once.
        """
        distinct: dict[object, Candidate] = {}
        for candidate in self._list_best(number):
            scores = self._scores[number][candidate]
            distinct.setdefault(candidate if FAILED in scores else tuple(scores), candidate)
        leader, *others = distinct.values()
        close = [c for c in others if self._get_lag(number, c, leader) <= each.limit]
        return [leader, *close][: each.n_values]

    def _get_lag(self, number: int, candidate: Candidate, leader: Candidate) -> float:
        """Return the time of `candidate` over that of `leader` in round `number`."""
        lag = self._key(number, candidate)[0] - self._key(number, leader)[0]
        return math.exp(min(lag, 700.0))  # a miss may score almost any time

    def _key(self, number: int, candidate: Candidate) -> tuple[float, ...]:
        if number not in _ROUNDS:
            return super()._key(number, candidate)
        if FAILED in (scores := self._scores[number][candidate]):
            return (math.inf,)
        logs, cut = sorted(math.log(score.time) for score in scores), int(len(scores) * _TRIM)
        mean = fmean(logs[cut : len(logs) - cut])
        return round(mean, 9), self._space.get_momentum(candidate.value)

    def _list_neighbors(self, tried: set[float]) -> list[float]:
        return []  # tuning has tried them on 64 seeds
