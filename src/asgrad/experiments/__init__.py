"""Tuned comparisons of methods (`compare`) and method recommendations (`advise`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad._runs.config import CompareConfig, TrainConfig
    from asgrad.experiments.advice.advice import Advice, advise
    from asgrad.experiments.comparison.comparison import Comparison, compare

# Imported lazily: the command line needs only the configurations to build its options.
_MODULES = {
    "Advice": "asgrad.experiments.advice.advice",
    "CompareConfig": "asgrad._runs.config",
    "Comparison": "asgrad.experiments.comparison.comparison",
    "TrainConfig": "asgrad._runs.config",
    "advise": "asgrad.experiments.advice.advice",
    "compare": "asgrad.experiments.comparison.comparison",
}

__all__ = ["Advice", "CompareConfig", "Comparison", "TrainConfig", "advise", "compare"]

__getattr__ = lazy_exports(__name__, _MODULES)
