"""Data-parallel rounds in which a forward pass need not wait for every layer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import imported_on_use

if TYPE_CHECKING:
    from asgrad.elastic.launcher import launch
    from asgrad.elastic.layers import Layers
    from asgrad.elastic.process_group import connect
    from asgrad.elastic.rules import NormBounded, Rule, VarianceBounded
    from asgrad.elastic.scheduler import Scheduler
    from asgrad.elastic.simulation import Schedule, schedule
    from asgrad.elastic.statistics import Rounds
    from asgrad.elastic.training import train

# Imported on first use: half needs torch, and processes of a training need only that half.
_HOMES = {
    "Layers": "layers",
    "NormBounded": "rules",
    "Rounds": "record",
    "Rule": "rules",
    "Schedule": "virtual",
    "Scheduler": "scheduler",
    "VarianceBounded": "rules",
    "connect": "processes",
    "launch": "launching",
    "schedule": "virtual",
    "train": "training",
}

__all__ = [
    "Layers",
    "NormBounded",
    "Rounds",
    "Rule",
    "Schedule",
    "Scheduler",
    "VarianceBounded",
    "connect",
    "launch",
    "schedule",
    "train",
]

__getattr__ = imported_on_use(__name__, _HOMES)
