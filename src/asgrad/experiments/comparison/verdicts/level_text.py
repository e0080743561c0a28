"""The format of a target, which the header and the note on the default target share."""

from __future__ import annotations

import math

from asgrad._display.formatting import format_significant
from asgrad.engine.replay.metrics import Metric


def format_level(metric: Metric, value: float) -> str:
    """Return a value of `metric` to three digits, as in a target: 2.30, 0.80 or 0.0591."""
    if metric.is_percent or not math.isfinite(value):
        return metric.text(value)
    text = format_significant(value, 3 + metric.extra_digits)
    rounded = float(text)
    return f"{rounded:.2f}" if abs(rounded) < 10 and round(rounded, 2) == rounded else text
