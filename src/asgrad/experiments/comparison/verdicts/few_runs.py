"""The intervals and the notes of a comparison with `tuning_runs`.

Five seeds are too few for a sign test, so the interval is that of a paired t test, on final values
or on the logarithms of times. Better tuning can only improve a method. Each half-width h therefore
becomes √(h² + a²), where a is the allowance of the method that could move this end.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from asgrad._base.notes import about_tuning, with_advice
from asgrad._display.formatting import format_significant
from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.findings.outcomes import Outcome
from asgrad.experiments.comparison.measuring.selection import TIME_METRICS
from asgrad.experiments.statistics import LEVEL

FEW_SEEDS = 3
"""The fewest reporting seeds that give an interval."""
MORE_RUNS = "raise tuning_runs (--tuning-runs)"


class Gap(NamedTuple):
    """The mean of one method's costs minus another's, and its intervals if it has any."""

    mean: float
    interval: tuple[float, float] | None = None
    seed_interval: tuple[float, float] | None = None

    def convert(self, function: Callable[[float], float]) -> Gap:
        """Return the gap in the unit that the monotone `function` gives."""
        ends = (x and (min(map(function, x)), max(map(function, x))) for x in self[1:])
        return Gap(function(self.mean), *ends)


def measure_gap(method: Outcome, other: Outcome, metric: str) -> Gap | None:
    """Return the gap in `metric`; None without `tuning_runs`, or after a miss or a divergence."""
    if not method.is_short or count_failures(method, metric) or count_failures(other, metric):
        return None
    from scipy.special import stdtrit  # slow to import

    gaps = _list_costs(method, metric) - _list_costs(other, metric)
    mean, n = float(gaps.mean()), gaps.size
    ranks_finals = method.early_finals is not None
    is_ranked = metric == method.measure.name if ranks_finals else metric in TIME_METRICS
    own, others = (o.tuning_allowance if is_ranked else 0.0 for o in (method, other))
    has_failed = method.has_failed_tuning or other.has_failed_tuning
    if n < FEW_SEEDS or own == others == math.inf or has_failed:
        return Gap(mean)
    half = float(stdtrit(n - 1, 1 - LEVEL / 2) * gaps.std(ddof=1)) / math.sqrt(n)
    interval = mean - math.hypot(half, own), mean + math.hypot(half, others)
    return Gap(mean, interval, (mean - half, mean + half))


def count_failures(outcome: Outcome, metric: str) -> int:
    """Return the number of seeds that missed the target, or for a final value, that diverged."""
    return int(np.count_nonzero(~np.isfinite(outcome.values(metric))))


def _list_costs(outcome: Outcome, metric: str) -> np.ndarray:
    values = np.array(outcome.values(metric))
    return np.log(values.clip(1e-300)) if metric in TIME_METRICS else METRICS[metric].sign * values


def describe_obstacle(tied: Sequence[Outcome], criterion: str, name: Callable[[str], str]) -> str:
    """Return the headline if failed seeds leave one of the `tied` methods without an interval."""
    verb = "missed the target" if criterion in TIME_METRICS else "diverged"
    failed = [
        f"{name(o.method)} {verb} on {count} of {o.n_seeds} seeds"
        for o in tied
        if o.is_short and (count := count_failures(o, criterion))
    ]
    others = " or ".join(name(o.method) for o in tied if not count_failures(o, criterion))
    lead = f"Best of the others: {others}." if others else ""
    return f"No winner, because {', and '.join(failed)}. {lead}".rstrip() if failed else ""


def describe_runs(
    outcomes: Sequence[Outcome], criterion: str, name: Callable[[str], str]
) -> list[str]:
    """Return the runs per method, and the allowances if they or the seeds prevent a verdict."""
    first = outcomes[0]
    counts = [f"{o.n_tuning_runs} for {name(o.method)}" for o in outcomes]
    is_equal = all(o.n_tuning_runs == first.n_tuning_runs for o in outcomes)
    tuning = first.n_tuning_runs if is_equal else ", ".join(sorted(counts))
    runs = f"Tuning runs per method: {tuning}. Reported runs per method: {first.n_seeds}."
    notes: list[str] = [about_tuning(runs)]
    if failed := [name(o.method) for o in outcomes if o.has_failed_tuning]:
        finding = f"Tuning failed for {', '.join(failed)}: it found no setting that learns"
        advice = f"Pass rates of another magnitude as extra_stepsizes, or {MORE_RUNS}"
        notes.append(with_advice(finding, advice))
    ranked = [o for o in outcomes if not o.has_failed_tuning]
    tuned = [o for o in ranked if o.n_tuning_runs]
    gaps = [gap for other in ranked[1:] if (gap := measure_gap(ranked[0], other, criterion))]
    is_hidden = any(
        not gap.interval or gap.seed_interval[1] < 0 <= gap.interval[1]  # type: ignore[index]
        for gap in gaps
    )
    if tuned and is_hidden and criterion in (*TIME_METRICS, first.measure.name):
        bounded = [o for o in tuned if not math.isinf(o.tuning_allowance)]
        texts = [f"{_format_allowance(o)} for {name(o.method)}" for o in bounded]
        if others := [name(o.method) for o in tuned if math.isinf(o.tuning_allowance)]:
            texts.append("any amount" + f" for {', '.join(others)}" * bool(bounded))
        sizes = ", ".join(texts)
        advice = f"To narrow that, {MORE_RUNS}, or tune less, as with tune_momentum=False"
        notes.append(about_tuning(with_advice(f"Further tuning might gain {sizes}", advice)))
    return notes


def _format_allowance(outcome: Outcome) -> str:
    allowance = outcome.tuning_allowance
    if outcome.early_finals is None:
        return f"a factor of {math.exp(allowance):.2f}"
    is_percent = outcome.measure.is_percent
    return f"{100 * allowance:.1f} points" if is_percent else format_significant(allowance, 2)
