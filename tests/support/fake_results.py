"""Synthetic comparison results for testing tables and reports."""

from __future__ import annotations

import math
from types import SimpleNamespace

from asgrad.engine.replay.metrics import METRICS
from asgrad.experiments.comparison.records import MethodSummary, Scenario
from asgrad.experiments.comparison.selection import SelectionRule

NAN, NEVER = math.nan, math.inf


def line(method: str, **changes) -> MethodSummary:
    """Return a method summary with simple values."""
    values = {
        "panel": "", "method": method, "stepsize": 0.5, "edge": "", "helps": True, "n_steps": 10.0,
        "times_to_target": [(123.4, 123.4, 123.4)], "gradient_norm": 0.25, "loss": 1.5,
        "test_loss": NAN, "accuracy": 0.875, "n_computed": 40.0, "wasted": 0.125, "tau_avg": 2.25,
        "tau_max": 7.0,
    }  # fmt: skip
    return MethodSummary(**{**values, **changes})


def panel(**changes) -> Scenario:
    """Return a scenario with L = 4."""
    values = {
        "name": "", "problem": "toy", "smoothness": 4.0, "smoothness_source": "made up",
        "in_units": True, "targets": [0.3], "target_source": "as given",
        "start": {"gradient_norm": 0.4, "loss": 2.0, "test_loss": NAN, "accuracy": 0.1},
    }  # fmt: skip
    return Scenario(**{**values, **changes})


def comparison(lines, best="gradient_norm", **changes) -> SimpleNamespace:
    """Return a stub with the members of a comparison that the table reads."""
    return SimpleNamespace(
        panels=[panel(**changes)],
        lines=lines,
        cells=[],
        rule=SelectionRule.parse(best, 0.2, "gradient_norm"),
        measures=list(METRICS.values()),
        notes=["Horizon: 9 s."],
    )
