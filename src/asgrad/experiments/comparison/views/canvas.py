"""The axes of a figure for publications, sized for a paper's column or page.

Methods differ in marker and dash pattern as well as in color, so that they are distinguishable in
grayscale. Subplots (panels) share their scales.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._display.labels import literal_text
from asgrad._display.styles import method_color
from asgrad.errors import ArgumentTypeError, short_repr
from asgrad.experiments.comparison.views.method_selection import MethodSelection

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLUMN_WIDTH, PAGE_WIDTH, _PANEL_HEIGHT = 3.3, 6.75, 2.2  # inches
FONT_SIZE = 8  # points
CHARS_PER_INCH = 16
_MARKERS = "os^Dv<>PXph*"
_DASHES = ("-", (0, (4, 1.5)), (0, (1, 1.2)), (0, (5, 1.2, 1, 1.2)), (0, (8, 2)))


class Canvas:
    """The Matplotlib axes of a figure's subplots (panels): newly created, or supplied by the user.

    If the user passes a single axes, all panels are drawn into it, and their titles go into the
    legend.
    """

    def __init__(self, titles: Sequence[str], ax: object, height: float = _PANEL_HEIGHT):
        from matplotlib.axes import Axes

        self.titles, self.is_new = titles, ax is None
        self.handles: dict[tuple[str, str], Any] = {}
        self.axes: list[Axes] = (
            self._new_axes(height) if ax is None else list(np.ravel(np.array(ax, dtype=object)))
        )
        if len(self.axes) not in (1, len(titles)) or not all(
            isinstance(axes, Axes) for axes in self.axes
        ):
            several = f" or {len(titles)} of them, one per panel" if len(titles) > 1 else ""
            raise ArgumentTypeError(
                f"plot: ax must be a Matplotlib Axes{several}, got {short_repr(ax)}."
            )
        self.is_overlaid = len(self.axes) < len(titles)
        self.font: dict[str, Any] = {"fontsize": FONT_SIZE} if self.is_new else {}
        self.figure: Figure = self.axes[0].figure.figure  # the root of a subfigure
        for axes, title in zip(self.axes, titles, strict=False):
            if title and not self.is_overlaid:
                axes.set_title(wrap(title, 34), usetex=False, **self.font)

    def _new_axes(self, height: float) -> list[Axes]:
        """Create a figure as wide as a column for one panel, and as a page for several."""
        from asgrad._display.paper_figure import PaperFigure

        n = len(self.titles)
        self.n_columns = 2 if n == 4 else min(n, 3)
        n_rows = -(-n // self.n_columns)
        size = COLUMN_WIDTH if n == 1 else PAGE_WIDTH, height * n_rows
        figure = PaperFigure(figsize=size, dpi=200, layout="constrained")
        grid = figure.subplots(n_rows, self.n_columns, sharex=True, sharey=True, squeeze=False)
        for axes in grid.flat[n:]:
            axes.remove()
        for i, axes in enumerate(grid.flat[:n]):
            axes.tick_params(which="both", labelsize=FONT_SIZE - 1)
            axes.tick_params(labelbottom=i + self.n_columns >= n)
            axes.yaxis.get_offset_text().set_fontsize(FONT_SIZE - 1)
            axes.xaxis.get_offset_text().set_fontsize(FONT_SIZE - 1)
            axes.spines[["top", "right"]].set_visible(False)
            axes.set_axisbelow(True)
            axes.grid(color="#e4e4e4", linewidth=0.5)
        return list(grid.flat[:n])

    def panel(self, i: int) -> Axes:
        """Return the Matplotlib axes in which subplot `i` is drawn."""
        return self.axes[0 if self.is_overlaid else i]

    def line(
        self, i: int, selection: MethodSelection, method: str, *xy: np.ndarray, **options: Any
    ) -> Any:
        """Draw the curve `xy` of `method` in subplot `i`, add it to the legend and return it."""
        index, label = selection.all_methods.index(method), selection.labels[method]
        title = self.titles[i] if self.is_overlaid else ""
        style = {
            "color": method_color(method),
            "marker": _MARKERS[index % len(_MARKERS)],
            "linestyle": _DASHES[(i if self.is_overlaid else index) % len(_DASHES)],
            "fillstyle": ("full", "none", "left", "top")[i % 4 * self.is_overlaid],
            "linewidth": 1.2,
            "markersize": 4,
            "label": literal_text(f"{label}, {title}" if title else label, 200),
        }
        (line,) = self.panel(i).plot(*xy, **(style | options))
        self.handles[method, title] = line
        return line

    def finish(self, xlabel: str, ylabel: str) -> Figure:
        """Label the axes, add the legend and return the figure."""
        for i, axes in enumerate(self.axes):
            if not self.is_new or i + self.n_columns >= len(self.axes):
                axes.set_xlabel(wrap(xlabel, 36), usetex=False, **self.font)
            if not self.is_new or i % self.n_columns == 0:
                axes.set_ylabel(wrap(ylabel, 26), usetex=False, **self.font)
        handles = list(self.handles.values())
        if handles and self.is_new:
            width, height = self.figure.get_size_inches()
            n_chars = int(CHARS_PER_INCH * width)
            labels = [textwrap.fill(h.get_label(), n_chars - 8) for h in handles]
            n_columns = min(max(n_chars // (max(map(len, labels)) + 7), 1), len(labels))
            n_lines = -(-sum(label.count("\n") + 1 for label in labels) // n_columns)
            self.figure.set_size_inches(width, height + 0.16 * n_lines + 0.1)
            self.figure.legend(
                handles, labels, loc="outside lower center", ncols=n_columns, frameon=False,
                fontsize=FONT_SIZE - 1, handlelength=3, columnspacing=1.2,
            )  # fmt: skip
        elif handles:
            self.axes[0].legend(fontsize="small", handlelength=3)
        return self.figure


def wrap(text: str, width: int) -> str:
    """Escape `text` and break it into lines, but not in an inequality or before a unit."""
    for part in (" ≤ ", " ≥ ", " (s)"):
        text = text.replace(part, part.replace(" ", "\ue000"))
    return textwrap.fill(literal_text(text, 200), width).replace("\ue000", " ")


def format_y_axis(axes: Axes, metric: str) -> None:
    """Show accuracies in percent, and label a short logarithmic axis at 1, 2 and 5."""
    from matplotlib.ticker import LogLocator, PercentFormatter

    low, high = axes.get_ylim()
    if metric == "accuracy":
        axes.yaxis.set_major_formatter(PercentFormatter(1))
    elif axes.get_yscale() == "log" and high < 500 * low:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")
