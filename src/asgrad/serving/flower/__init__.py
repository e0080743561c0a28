"""Asynchronous training inside a Flower ServerApp."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.serving.flower.results import FlowerRun
    from asgrad.serving.flower.strategy import Flower

__all__ = ["Flower", "FlowerRun"]

# Imported lazily: loading a stored run needs none of the strategy.
__getattr__ = lazy_exports(__name__, {"Flower": ".strategy", "FlowerRun": ".results"})


def __dir__() -> list[str]:
    """Include the names that are imported on first use."""
    return sorted({*globals(), *__all__})
