"""The note on a default target that other seeds would set very differently."""

from __future__ import annotations

from collections.abc import Sequence

from asgrad._base.notes import with_advice
from asgrad.engine.replay.metrics import Metric
from asgrad.experiments.comparison.findings.outcomes import Outcome
from asgrad.experiments.comparison.verdicts.level_text import format_level
from asgrad.experiments.comparison.verdicts.speedup import MIN_SEEDS

_MAX_RATIO = 2.0  # between the gradient norms that two seeds sustain
_MAX_SPREAD = 0.1  # for other metrics, as a share of the best seed's progress
_MIN_REACHED = 0.85


def describe_spread(metric: Metric, start: float, levels: Sequence[float], method: str) -> str:
    """Return the note if the `levels` that `method` sustains differ much between its seeds."""
    low = min(levels)
    high = max(levels)
    if metric.name == "gradient_norm":
        is_wide = high > _MAX_RATIO * low
    else:
        is_wide = high - low > _MAX_SPREAD * max(metric.sign * (start - x) for x in levels)
    if not is_wide:
        return ""
    span = f"from {format_level(metric, low)} to {format_level(metric, high)}"
    return _make_note(f"the {metric.words} that {method} sustains ranges {span}")


def describe_misses(outcome: Outcome) -> str:
    """Return the note if the method that set the target often misses it."""
    if outcome.n_seeds < MIN_SEEDS or outcome.n_reached >= _MIN_REACHED * outcome.n_seeds:
        return ""
    count = f"{outcome.n_reached} of {outcome.n_seeds}"
    return _make_note(f"{outcome.method} set it, but reaches it on only {count}")


def _make_note(finding: str) -> str:
    return with_advice(
        f"The default target depends on the seeds: {finding}. Another target may change the "
        "ranking",
        "choose one with --target (target=)",
        "; ",
    )
