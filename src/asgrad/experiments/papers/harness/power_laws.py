"""Exponents fitted per seed, and their figure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.curve_figure import plot_seeds

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class PowerLaw(NamedTuple):
    """Measurements `y`, of shape (n_seeds, n_points), that may be a power of `x`."""

    x: np.ndarray
    y: np.ndarray
    reference: tuple[float, ...] = ()
    """Exponents that theory predicts."""

    @property
    def exponent(self) -> Estimate:
        """The slope on log scales, fitted for each seed whose values are positive and finite."""
        with np.errstate(all="ignore"):
            x, y = np.log(self.x), np.log(self.y)
            centered = x - x.mean()
            slopes = y @ centered / (centered @ centered)
        return Estimate.from_seeds(np.where(np.isfinite(y).all(axis=1), slopes, np.nan))


def draw_power_laws(panels: Sequence[tuple[str, str, Mapping[str, PowerLaw]]]) -> Figure:
    """Return a figure with one panel per x label, y label and named laws.

    Dotted lines have the reference exponents, and start at the median of the first point.
    """
    from asgrad._display.paper_figure import PaperFigure

    figure = PaperFigure(figsize=(2.0 + 4.0 * len(panels), 4.0), layout="constrained")
    all_axes = figure.subplots(1, len(panels), squeeze=False)[0]
    for axes, (xlabel, ylabel, laws) in zip(all_axes, panels, strict=True):
        for index, (name, law) in enumerate(laws.items()):
            plot_seeds(axes, law.x, law.y, marker=".", color=f"C{index}", label=name)
            for exponent in law.reference:
                line = np.median(law.y[:, 0]) * (law.x / law.x[0]) ** exponent
                axes.plot(law.x, line, ":", color=f"C{index}")
        if any(item.reference for item in laws.values()):
            axes.plot([], [], ":", color="#666666", label="theory")
        axes.set(xscale="log", yscale="log", xlabel=xlabel, ylabel=ylabel)
        axes.set_xticks(law.x, [f"{x:g}" for x in law.x])
        axes.set_xticks([], minor=True)
        axes.grid(alpha=0.25)
        axes.legend(fontsize=9)
    return figure
