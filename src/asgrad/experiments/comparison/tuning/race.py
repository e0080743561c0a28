"""The last rounds of the default protocol, for a sustained time within a time limit.

Rounds 1 and 2 are those of `halving.py`. Their runs are few and short, so they favor large
stepsizes and can misjudge the parameters. Here they only suggest where to start.

3. Five seeds: the best candidate of two parameter values, and the stepsize below each. The four
   leading values move in steps of √2 while their best stepsize is at an edge. Values that left
   earlier return if they were close. A leader that is limited by stability rather than noise also
   tries 2^¼ times its stepsize.
4. Those seeds and five more, for the candidates that are within the noise of the leader.
5. Those ten and five more, for the candidates that still are. One that left in round 3 can return.

These runs have the full length. The lowest mean log time of the last round wins.

A limit on delays grows only while it is among the leaders. A method with such a limit can therefore
end slower than `pure`, which it includes. It gets a second search without the limit, and both
winners meet in round 5. Adding that value to round 1 would be cheaper, but it displaces better
limits.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from dataclasses import replace
from typing import ClassVar

import numpy as np

from asgrad.experiments.comparison.replays.executor import Search
from asgrad.experiments.comparison.tuning.halving import Candidate, MethodSearch
from asgrad.experiments.comparison.tuning.scores import FAILED, combine
from asgrad.experiments.comparison.variants.parameters import ParameterSpace

_N_RIVALS = {3: 3, 4: 2}  # that accompany the leader of a round into the next
_ERRORS = {3: 3.0, 4: 1.0}  # standard errors by which they may be behind; five seeds hide outliers
_N_STARTING, _N_MOVING = 2, 4  # parameter values in round 3
_N_RETURNING = 6  # the leading values of round 2 may enter round 3 later
_PROMISING, _COARSE_PROMISING = 1.5, 2.0  # times the leader's time; the second is for round 1
_STEEP = 1.25  # the gain of the last step of √2, above which half a step more may gain too
_MAX_MOVES = 8  # per round


class RaceSearch(MethodSearch):
    """A search that gives further seeds to the leader and its nearest rivals."""

    _seeds: ClassVar = MethodSearch._seeds | {3: slice(1, 6), 4: slice(1, 11), 5: slice(1, 16)}

    def run(self) -> Search:
        """Request the runs of rounds 1 and 2, and the first ones of round 3."""
        yield [self._first_round()]
        yield [self._second_round()]
        starts = self._list_promising(2, self._get_time(2, self._rank(2)[0]))[:_N_STARTING]
        yield [self._enter(3, [self._scale(c, steps) for c in starts for steps in (0, -1)])]

    def refine(self) -> Search:
        """Request the remaining runs, after `run`."""
        for number in (3, 4, 5):
            for _ in range(min(1 + 2 * self.plan.max_extensions, _MAX_MOVES)):
                if not (new := self._list_moves(number)):
                    break
                yield [self._enter(number, new)]
            if not (rivals := self._list_rivals(number)):
                break
            yield [self._enter(number + 1, [self.best, *rivals])]
        for earlier in reversed(range(3, number)):
            if self.score is FAILED:  # one seed on which all fail must not disqualify the method
                self._choose(earlier)
        if self.score is FAILED:
            self.best = Candidate((), self.best.stepsize)

    def challenge(self, space: ParameterSpace) -> Search:
        """Search another `space` from the start, after `refine`, and keep the better winner."""
        other = replace(self, _scores={})  # it shares the trials and the runs
        other._space = space
        yield [other.run()]
        yield [other.refine()]
        winners = [(each.best, each.score) for each in (self, other) if each.score is not FAILED]
        for number, scores in other._scores.items():
            self._scores.setdefault(number, {}).update(scores)
        if winners[1:]:
            yield [self._enter(5, [best for best, _ in winners])]
        if winners and self.score is FAILED:  # as in `refine`, one seed must not disqualify both
            self.best, self.score = winners[0]

    def _enter(self, number: int, candidates: Iterable[Candidate]) -> Search:
        """Score `candidates` in round `number` and in round 3, whose runs are among its own."""
        distinct = dict.fromkeys(candidates)
        for each in (number, 3):
            if new := [c for c in distinct if c not in self._scores.get(each, {})]:
                yield [self._try(each, new, math.inf)]
        self._choose(number)

    def _choose(self, number: int) -> None:
        self.best = self._rank(number)[0]
        self.score = combine(self._scores[number][self.best])

    def _list_moves(self, number: int) -> list[Candidate]:
        """Return the candidates that round `number` lacks, and that may beat its leader."""
        tried, time = self._scores[3], self.score.time
        if self.score is FAILED:  # the new seeds have shown that all finalists are unstable
            failed = self._scores[number]
            others = [
                c
                for c in self._rank(3)
                if all(c.stepsize < other.stepsize for other in failed if other.value == c.value)
            ]
            if others and FAILED not in tried[others[0]]:
                return others[:1]
        new = []
        for c in self._list_promising(number, time)[: _N_MOVING if number == 3 else 1]:
            stepsizes = [other.stepsize for other in tried if other.value == c.value]
            edges = {-1: min(stepsizes), 1: max(stepsizes)}
            new += [self._scale(c, steps) for steps, edge in edges.items() if c.stepsize == edge]
        if (new := [c for c in new if c not in tried]) or number > 3:
            return new
        below = self._scale(self.best, -1)
        if below in tried and self._get_time(3, below) > _STEEP * time:
            new.append(self._scale(self.best, 0.5))
        new += self._list_promising(2, time)[:_N_RETURNING]
        return [c for c in new if c not in tried]

    def _list_rivals(self, number: int) -> list[Candidate]:
        """Return the candidates that are nearest to the leader, on the seeds that both ran on."""
        leader = self._scores[number][self.best]
        if number not in _N_RIVALS or FAILED in leader or all(s.n_missed for s in leader):
            return []
        gaps, errors = {}, {}
        for candidate in self._rank(3):
            own = self._scores[number].get(candidate, self._scores[3][candidate])
            best = leader[: len(own)]
            if own != best and FAILED not in own:
                ratios = np.log([s.time for s in own]) - np.log([s.time for s in best])
                gaps[candidate] = float(ratios.mean())
                errors[candidate] = float(ratios.std(ddof=1)) / math.sqrt(ratios.size)
        near = sorted(gaps, key=gaps.__getitem__)[: _N_RIVALS[number]]
        margin = _ERRORS[number] * statistics.median([errors[c] for c in near] or [0.0])
        return [c for c in near if gaps[c] < min(margin, math.log(_PROMISING))]

    def _list_promising(self, number: int, time: float) -> list[Candidate]:
        """Return the best candidate of each value in a round, unless it is far behind `time`."""
        limit = time * (_COARSE_PROMISING if number == 1 else _PROMISING)
        return [c for c in self._list_best(number) if self._get_time(number, c) <= limit]
