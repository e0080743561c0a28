"""The heat map of a suite."""

from __future__ import annotations

from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import LogNorm
from matplotlib.patches import Rectangle

from asgrad._display.formulas import check_drawable, find_formulas, wrap
from asgrad._display.labels import literal_text
from asgrad._display.paper_figure import PaperFigure, check_width, paper_style
from asgrad.errors import check_type, sanitize_name
from asgrad.experiments.standard_suite.score import CAP
from asgrad.experiments.standard_suite.views import ScoreGrid

_WIDTH, _FULL_WIDTH = 5.5, 5.0  # inches; the cells of a narrower figure could not hold all numbers
_ROW_HEIGHT, _LINE_HEIGHT, _FONT_SIZE = 0.165, 0.12, 7
_MARK = "#d95f02"
_LIGHT_TEXT = 1.65  # the slowdown up to which a cell is dark


def draw_suite(grid: ScoreGrid, ax: Axes | None, width: float | None, math: bool) -> Any:
    """Return the figure of `SuiteResult.plot`."""
    width = check_width("plot", width, ax) or _WIDTH
    formulas = find_formulas("plot", grid.names if math else ())
    shown = [j for j, c in enumerate(grid.columns) if width >= _FULL_WIDTH or not c.scenario]
    columns, values = [grid.columns[j] for j in shown], grid.values[:, shown]
    with paper_style():
        check_drawable("plot", formulas)
        names = [
            wrap(name if math else sanitize_name(name, 36), 20, formulas) for name in grid.names
        ]
        n_lines = len(names) * max(1, 0.75 * max(name.count("\n") + 1 for name in names))
        note = f"Score: the geometric mean. A miss or a value above {CAP:g} counts as {CAP:g}."
        remarks = [wrap(literal_text(text, 400), round(15 * width)) for text in grid.remarks]
        if ax is None:
            margin = 1.75 if width >= _FULL_WIDTH else 1.6
            margin += _LINE_HEIGHT * sum(text.count("\n") + 1 for text in remarks)
            size = width, n_lines * _ROW_HEIGHT + margin
            ax = PaperFigure(figsize=size, dpi=200, layout="constrained").subplots()
        check_type("plot", "ax", ax, Axes, "plt.gca()")
        colors, norm = colormaps["Blues_r"].with_extremes(bad="0.9"), LogNorm(0.85, 1.1 * CAP)
        ax.pcolormesh(np.ma.masked_invalid(values), cmap=colors, norm=norm, ec="white", lw=0.5)
        for (i, j), value in np.ndenumerate(values):
            color = "white" if value < _LIGHT_TEXT else "black" if value < np.inf else "0.35"
            text = grid.format_cell(i, shown[j])
            ax.text(j + 0.5, i + 0.55, text, ha="center", va="center", size=_FONT_SIZE, c=color)
        style: dict[str, Any] = {"rotation": 40, "ha": "right", "rotation_mode": "anchor"}
        ax.set_xticks(np.arange(len(shown)) + 0.5, [column.label for column in columns], **style)
        ax.set_yticks(np.arange(len(names)) + 0.5, names)
        ax.tick_params(length=0, labelsize=_FONT_SIZE)
        for j, column in enumerate(columns):
            if not column.scenario:
                ax.get_xticklabels()[j].set_fontweight("bold")
            if j and not column.scenario:
                ax.axvline(j, color="white", lw=3)
                heading = f"{column.data[0].upper()}{column.data[1:]} data"
                ax.text(j + 0.05, -0.2, heading, size=_FONT_SIZE, weight="bold")
        for i in np.flatnonzero(grid.is_new).tolist():
            ax.get_yticklabels()[i].set(weight="bold", color=_MARK)
            frame = Rectangle((0, i), len(shown), 1, fill=False, ec=_MARK, lw=1.2, zorder=3)
            ax.add_patch(frame).set_clip_on(False)
        ax.set_ylim(len(names), 0)
        ax.spines[:].set_visible(False)
        lines = (
            "Time to target, relative to the fastest baseline (lower is better)",
            grid.title,
        )
        title = "\n".join(
            wrap(line, round(15 * width) if width >= _FULL_WIDTH else round(13 * width))
            for line in lines
        )
        ax.set_title(title, size=_FONT_SIZE, pad=14, loc="right")
        notes = "\n".join([wrap(note, round(15 * width)), *remarks])
        ax.set_xlabel(notes, size=_FONT_SIZE, loc="right")
        return ax.figure.figure
