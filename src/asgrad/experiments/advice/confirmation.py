"""Rerunning the fastest tuned recipes of `advise` on new seeds, for the verdict of `compare`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from asgrad.experiments.advice.tuning import FINAL_LENGTH, TunedRecipe, Tuner, sort_by_time
from asgrad.experiments.comparison.comparison import compare
from asgrad.experiments.comparison.outcomes import Outcome
from asgrad.experiments.comparison.selection import BASELINE, SUSTAINED
from asgrad.experiments.comparison.verdict import Ranking
from asgrad.times import AnyTimes

_SEEDS = range(18, 30)  # none of them was used for tuning
_MAX_CONFIRMED = 8
_EVALUATIONS = 50


def confirm(
    tuner: Tuner, times: AnyTimes, tuned: Sequence[TunedRecipe], *, ranks_baseline: bool
) -> tuple[list[TunedRecipe], Ranking]:
    """Run the fastest of `tuned` and `sync` at their stepsizes on new seeds and data partitions.

    The seeds that chose a stepsize make it look too fast. Returns `tuned` with the new times,
    fastest first, and the verdict, which covers `sync` only if `ranks_baseline` is set. If no
    recipe reaches the target on most of the new seeds, the times stay as they are.
    """
    length = FINAL_LENGTH * tuned[0].time
    entries = [entry for entry in tuned if entry.time <= length][:_MAX_CONFIRMED]
    entries += [e for e in tuned if e.recipe == BASELINE and e not in entries and e.stepsize > 0]
    confirmed, outcomes = {}, []
    for entry in entries:
        seconds = FINAL_LENGTH * entry.time if length < entry.time < math.inf else length
        outcome, confirmed[entry.recipe] = _rerun(tuner, times, entry, seconds)
        outcomes.append(outcome)
    ranked = [o for o in outcomes if ranks_baseline or o.method != BASELINE] or outcomes
    order = Ranking.from_outcomes(outcomes, SUSTAINED).outcomes
    first = [confirmed[recipe] for recipe in order]
    if math.isfinite(first[0].time):
        tuned = sort_by_time([*first, *(e for e in tuned if e.recipe not in confirmed)])
    return list(tuned), Ranking.from_outcomes(ranked, SUSTAINED)


def _rerun(
    tuner: Tuner, times: AnyTimes, entry: TunedRecipe, seconds: float
) -> tuple[Outcome, TunedRecipe]:
    """Run one recipe at its stepsize for `seconds`, or until the user's limit."""
    comparison = compare(
        tuner.problem,
        times,
        [entry.recipe],
        stepsizes=[entry.stepsize],
        seeds=_SEEDS,
        until_time=min(seconds, tuner.until_time or math.inf),
        target=tuner.target,
        evaluations=_EVALUATIONS,
        threads=tuner.threads,
    )
    if not comparison.complete:
        raise KeyboardInterrupt
    (outcome,) = comparison.outcomes()
    spread, trace = outcome.spread(SUSTAINED), comparison.traces[outcome.method, _SEEDS[0]]
    return outcome, TunedRecipe(entry.recipe, entry.stepsize, *spread, len(_SEEDS), trace)
