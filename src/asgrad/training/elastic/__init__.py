"""Elastic scheduling: data-parallel SGD that need not wait for every layer's update."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.training.elastic.launcher import launch
    from asgrad.training.elastic.layers import Layers
    from asgrad.training.elastic.process_group import connect
    from asgrad.training.elastic.rules import NormBounded, Rule, VarianceBounded
    from asgrad.training.elastic.scheduler import Scheduler
    from asgrad.training.elastic.simulation import ElasticResult, schedule
    from asgrad.training.elastic.statistics import Rounds
    from asgrad.training.elastic.training import train

# Imported lazily: only some names need torch, and worker processes import only those.
_MODULES = {
    "Layers": ".layers",
    "NormBounded": ".rules",
    "Rounds": ".statistics",
    "Rule": ".rules",
    "ElasticResult": ".simulation",
    "Scheduler": ".scheduler",
    "VarianceBounded": ".rules",
    "connect": ".process_group",
    "launch": ".launcher",
    "schedule": ".simulation",
    "train": ".training",
}

__all__ = [
    "ElasticResult",
    "Layers",
    "NormBounded",
    "Rounds",
    "Rule",
    "Scheduler",
    "VarianceBounded",
    "connect",
    "launch",
    "schedule",
    "train",
]

__getattr__ = lazy_exports(__name__, _MODULES)


def __dir__() -> list[str]:
    """Include the names that are imported on first use."""
    return sorted({*globals(), *__all__})
