"""Result records of a sweep: one tuned comparison per combination of the varied settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from asgrad.experiments.comparison.result import Comparison
from asgrad.experiments.comparison.views.method_selection import HasOutcomes


@dataclass(frozen=True, eq=False)
class SweepPoint:
    """One combination of a sweep's varied settings, with the comparison that was run for it."""

    settings: dict[str, object]
    """The value of each varied setting."""
    comparison: Comparison


class SweepLike(HasOutcomes, Protocol):
    """What the views read of an `asgrad.Sweep`, which imports them for its methods."""

    @property
    def varied(self) -> tuple[str, ...]: ...
    @property
    def points(self) -> list[SweepPoint]: ...
    @property
    def complete(self) -> bool: ...
