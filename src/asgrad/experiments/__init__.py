"""Comparisons of many methods, advice on one, and runs of these and of `train` on disk."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import imported_on_use

if TYPE_CHECKING:
    from asgrad._runs.config import CompareConfig, TrainConfig
    from asgrad.experiments.advice.advice import Advice, advise
    from asgrad.experiments.comparison.comparison import Comparison, compare

# Imported on first use: the command line needs the configurations alone to know its options.
_HOMES = {
    "Advice": "advice",
    "CompareConfig": "config",
    "Comparison": "comparison",
    "TrainConfig": "config",
    "advise": "advice",
    "compare": "comparison",
}

__all__ = ["Advice", "CompareConfig", "Comparison", "TrainConfig", "advise", "compare"]

__getattr__ = imported_on_use(__name__, _HOMES)
