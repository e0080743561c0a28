"""Tuned comparisons of methods (`compare`, `sweep`, `suite`), and recommendations (`advise`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad._runs.config import TrainConfig
    from asgrad.experiments.advice.advice import advise
    from asgrad.experiments.advice.ranking import Choice
    from asgrad.experiments.advice.result import Advice
    from asgrad.experiments.comparison.comparison import compare
    from asgrad.experiments.comparison.config import CompareConfig
    from asgrad.experiments.comparison.findings.outcomes import Outcome
    from asgrad.experiments.comparison.findings.records import Cell, MethodSummary, Scenario
    from asgrad.experiments.comparison.findings.tuning_records import Tuning
    from asgrad.experiments.comparison.result import Comparison
    from asgrad.experiments.comparison.verdicts.difference import Difference
    from asgrad.experiments.comparison.verdicts.speedup import Speedup
    from asgrad.experiments.comparison.verdicts.verdict import Ranking
    from asgrad.experiments.comparison.views.setup import Setup
    from asgrad.experiments.standard_suite.result import SuiteResult
    from asgrad.experiments.standard_suite.suite import suite
    from asgrad.experiments.sweeps.records import SweepPoint
    from asgrad.experiments.sweeps.result import Sweep
    from asgrad.experiments.sweeps.sweep import sweep

# Imported lazily: the command line needs only the configurations to build its options.
_MODULES = {
    "Advice": "asgrad.experiments.advice.result",
    "Cell": "asgrad.experiments.comparison.findings.records",
    "Choice": "asgrad.experiments.advice.ranking",
    "CompareConfig": "asgrad.experiments.comparison.config",
    "Comparison": "asgrad.experiments.comparison.result",
    "Difference": "asgrad.experiments.comparison.verdicts.difference",
    "MethodSummary": "asgrad.experiments.comparison.findings.records",
    "Outcome": "asgrad.experiments.comparison.findings.outcomes",
    "Ranking": "asgrad.experiments.comparison.verdicts.verdict",
    "Scenario": "asgrad.experiments.comparison.findings.records",
    "Setup": "asgrad.experiments.comparison.views.setup",
    "Speedup": "asgrad.experiments.comparison.verdicts.speedup",
    "SuiteResult": "asgrad.experiments.standard_suite.result",
    "Sweep": "asgrad.experiments.sweeps.result",
    "SweepPoint": "asgrad.experiments.sweeps.records",
    "TrainConfig": "asgrad._runs.config",
    "Tuning": "asgrad.experiments.comparison.findings.tuning_records",
    "advise": "asgrad.experiments.advice.advice",
    "compare": "asgrad.experiments.comparison.comparison",
    "suite": "asgrad.experiments.standard_suite.suite",
    "sweep": "asgrad.experiments.sweeps.sweep",
}

__all__ = [
    "Advice",
    "Cell",
    "Choice",
    "CompareConfig",
    "Comparison",
    "Difference",
    "MethodSummary",
    "Outcome",
    "Ranking",
    "Scenario",
    "Setup",
    "Speedup",
    "SuiteResult",
    "Sweep",
    "SweepPoint",
    "TrainConfig",
    "Tuning",
    "advise",
    "compare",
    "suite",
    "sweep",
]

__getattr__ = lazy_exports(__name__, _MODULES)
