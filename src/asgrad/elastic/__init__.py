"""Elastic scheduling: data-parallel SGD that need not wait for every layer's update."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.elastic.launcher import launch
    from asgrad.elastic.layers import Layers
    from asgrad.elastic.process_group import connect
    from asgrad.elastic.rules import NormBounded, Rule, VarianceBounded
    from asgrad.elastic.scheduler import Scheduler
    from asgrad.elastic.simulation import ElasticResult, schedule
    from asgrad.elastic.statistics import Rounds
    from asgrad.elastic.training import train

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
