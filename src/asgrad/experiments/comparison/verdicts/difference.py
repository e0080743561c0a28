"""The difference between the final values of two methods, with its interval and its verdict.

A final value has no natural unit for a minimum gap. So that luck in tuning names no winner, the
better method must instead beat the other at the stepsizes next to the other's tuned one too, and
stay ahead with a slightly shorter budget. The last rule is cautious if a schedule gains much at its
end.

If the stages have an allowance, each half-width h of the interval becomes √(h² + a²), as in
`speedup.py`. Here a is what a budget 1.2 times as large is worth in the metric, by the slope at the
end of the curves. It is too small for a curve that is flat because its stepsize is too large.
An interval that is more than 2a from 0 needs no runs at the neighboring stepsizes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from asgrad._display.formatting import format_significant
from asgrad.engine.replay.metrics import METRICS, Metric
from asgrad.experiments.comparison.findings.outcomes import Outcome, are_copies
from asgrad.experiments.comparison.measuring.follow_up import MIN_GAP, Stage
from asgrad.experiments.comparison.verdicts.few_runs import measure_gap
from asgrad.experiments.comparison.verdicts.rounding import differ_by_rounding
from asgrad.experiments.comparison.verdicts.speedup import UNCLEAR
from asgrad.experiments.statistics import LEVEL, MedianBounds, bound_median

BETTER, WORSE = "better", "worse"
_FAR = 2  # allowances; the position of the grid cannot cause a larger lead, since 1.2² > √2


@dataclass(frozen=True)
class Difference:
    """One method's final value minus that of another: the median over seeds.

    Attributes
    ----------
    value : float
        The median of the paired differences. A diverged run counts as infinitely bad. With
        `tuning_runs`, it is their mean unless a run diverged, and three seeds give a t interval.
    interval : tuple of two floats, or None
        The 95% interval of the median; None with fewer than six seeds, or if they all give a
        user's problem the same curves. If either method was tuned, it allows for imperfect tuning.
    verdict : str or None
        "better", "worse" or "no clear difference"; None without an interval.
    n_seeds : int
        The number of seeds on which the pair was judged.
    is_settled : bool
        Whether more seeds are needless: one method is better, or the gap is the luck of tuning.
    unchecked : str or None
        The method that is behind, if the verdict awaits its runs at the neighboring stepsizes.
    is_rounding : bool
        Whether rounding can explain the difference. Neither method is then better.
    seed_interval : tuple of two floats, or None
        The 95% interval from the seeds alone, which describes exactly the chosen settings.
    """

    value: float
    interval: tuple[float, float] | None
    verdict: str | None
    n_seeds: int
    is_settled: bool = field(default=True, repr=False)
    unchecked: str | None = field(default=None, repr=False)
    is_rounding: bool = field(default=False, repr=False)
    seed_interval: tuple[float, float] | None = field(default=None, repr=False, compare=False)

    @property
    def is_luck(self) -> bool:
        """Whether the seeds separate the chosen settings, but other tuning could close the gap."""
        low, high = self.seed_interval or self.interval or (0.0, 0.0)
        is_open = self.verdict == UNCLEAR and not self.is_rounding
        return is_open and not self.unchecked and not low <= 0 <= high

    @classmethod
    def between(cls, method: Outcome, other: Outcome, metric: str) -> Difference:
        """Return the difference in `metric` at the stage that settles the pair, or the last."""
        n_common = min(len(outcome.all_finals(metric)) for outcome in (method, other))
        is_staged = is_tested_in_stages(method, metric) or is_tested_in_stages(other, metric)
        stages = method.stages if is_staged else [Stage(n_common, LEVEL)]
        for stage in (stage for stage in stages if stage.n_seeds <= n_common):
            difference = cls._at_stage(method, other, metric, stage)
            if difference.is_settled or difference.unchecked:
                break
        if are_copies(method, other, metric):
            return cls(difference.value, None, None, difference.n_seeds)
        if difference.verdict and method is not other and differ_by_rounding(method, other, metric):
            # The other fields decide which runs follow, and stored comparisons must keep theirs.
            return replace(difference, verdict=UNCLEAR, is_rounding=True)
        return difference

    @classmethod
    def _at_stage(cls, method: Outcome, other: Outcome, metric: str, stage: Stage) -> Difference:
        sign = METRICS[metric].sign
        if gap := measure_gap(method, other, metric):
            low, high = gap.interval or (0.0, 0.0)
            verdict = gap.interval and (BETTER if high < 0 else WORSE if low > 0 else UNCLEAR)
            mean, wide, narrow = gap.convert(lambda cost: 0.0 + sign * cost)
            return cls(mean, wide, verdict, stage.n_seeds, seed_interval=narrow)
        lead = _measure_lead(method.all_finals(metric), other.all_finals(metric), sign, stage)
        value = 0.0 - sign * lead.low
        if lead.interval is None or method.is_short:
            return cls(value, None, None, stage.n_seeds)
        low, high = sorted(0.0 - sign * end for end in lead.interval)
        ahead, behind = (method, other) if lead.low > 0 else (other, method)
        seeds = low, high
        if error := _measure_allowance(ahead, behind, abs(value), stage):
            low = value - math.hypot(value - low, error)
            high = value + math.hypot(high - value, error)
        unclear = cls(value, (low, high), UNCLEAR, stage.n_seeds, False, seed_interval=seeds)
        if low <= 0 <= high:
            return replace(unclear, is_settled=max(map(abs, seeds)) <= error)
        clear = replace(unclear, verdict=BETTER if ahead is method else WORSE, is_settled=True)
        if not (is_tested_in_stages(behind, metric) and behind.neighbors and ahead.early_finals):
            return clear
        if 0 < _FAR * error < min(abs(low), abs(high)):
            return clear
        rivals = [behind.all_finals(metric), *(runs.finals for runs in behind.neighbors)]
        if any(len(finals) < stage.n_seeds for finals in rivals):
            return replace(unclear, unchecked=behind.method)
        leads = [_measure_lead(ahead.all_finals(metric), finals, sign, stage) for finals in rivals]
        early = [_measure_lead(ahead.early_finals, finals, sign, stage) for finals in rivals]
        is_significant = all(each.interval and each.interval[0] > 0 for each in leads)
        if is_significant and all(each.low > 0 for each in early):
            return clear
        is_refuted = any(each.interval and each.interval[1] <= 0 for each in (*leads, *early))
        return replace(unclear, is_settled=is_refuted)


def format_difference(difference: Difference, metric: Metric) -> str:
    """Return text such as "+1.2 (+0.4 to +2.0)". Accuracies differ by percentage points."""
    if not math.isfinite(difference.value):
        return "—"
    text = _format_signed(metric, difference.value)
    if difference.interval is None:
        return text
    low, high = (_format_signed(metric, end) for end in difference.interval)
    return f"{text} ({low} to {high})"


def _format_signed(metric: Metric, value: float) -> str:
    sign = "+" if value > 0 else "−" if value < 0 else ""
    if math.isinf(value):
        return f"{sign}∞"
    return sign + (
        f"{100 * abs(value):.1f}" if metric.is_percent else format_significant(abs(value), 2)
    )


def is_tested_in_stages(outcome: Outcome, metric: str) -> bool:
    """Return True if the method was tuned for the final `metric`, and the stages test that."""
    return outcome.early_finals is not None and metric == outcome.measure.name


def _measure_allowance(ahead: Outcome, behind: Outcome, gap: float, stage: Stage) -> float:
    """Return how far imperfect tuning may move the `gap` between two final values."""
    factor = min(stage.allowance, max(ahead.allowance, behind.allowance))
    is_measured = ahead is not behind and gap < math.inf
    if not (factor > 1 and is_measured and ahead.early_finals and behind.early_finals):
        return 0.0
    name, sign = ahead.measure.name, ahead.measure.sign
    first, second = (
        math.log(factor, MIN_GAP) * abs(_measure_lead(o.all_finals(name), early, sign, stage).low)
        for o, early in ((ahead, ahead.early_finals), (behind, behind.early_finals))
    )
    if not gap:  # neither method is ahead
        return max(first, second)
    # A curve flattens as it nears the leader's, so a steep one must not hide a large gap.
    return max(first, gap / (1 + gap / second) if second else 0.0)


def _measure_lead(
    finals: Sequence[float], others: Sequence[float], sign: float, stage: Stage
) -> MedianBounds:
    """Return by how much `finals` are better than `others` on the seeds of `stage`."""
    values = sign * np.array([finals[: stage.n_seeds], others[: stage.n_seeds]])
    costs, other_costs = np.where(np.isfinite(values), values, math.inf)
    leads = np.subtract(other_costs, costs, out=np.zeros(costs.size), where=costs != other_costs)
    return bound_median(leads, leads, stage.level)
