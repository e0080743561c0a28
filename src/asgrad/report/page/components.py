"""What a section is made of, and how it is written as HTML.

A chart has one view for every combination of its section's switches, and under it stands the same
as a table: who cannot see the one reads the other. Figures are Plotly's, as plain dictionaries.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

import numpy as np

from asgrad.errors import sanitize_name

SCALE = "scale"
"""The name of a switch between a linear and a logarithmic axis; it makes no views of its own."""
_LONG = 30  # signs of a cell that is words, and may be broken into lines


@dataclass(frozen=True)
class Switch:
    """A choice that a reader has in a section."""

    name: str
    words: str
    options: Mapping[str, str]
    """What is shown of each value; the first is chosen."""


@dataclass(frozen=True)
class HtmlTable:
    """Rows of texts under a header; the first of a row names it."""

    header: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True)
class ChartView:
    """What a chart shows."""

    alt: str
    """The picture in a sentence, for who does not see it."""
    figure: dict[str, Any]
    """Plotly's `data` and `layout`; or `gantt`, of which gantt.js makes them."""
    table: HtmlTable


@dataclass(frozen=True)
class Chart:
    """A picture and its table."""

    title: str
    views: Mapping[str, ChartView]
    """By the values of the section's switches, joined by a space; "" where there are none."""
    height: int = 380
    """In pixels."""
    zooms: bool = False
    """Whether there are buttons to zoom along the horizontal axis, for who has no mouse."""


@dataclass(frozen=True)
class Section:
    """A part of the page with a heading."""

    title: str
    text: Sequence[str] = ()
    """Paragraphs above the charts."""
    switches: Sequence[Switch] = ()
    charts: Sequence[Chart] = ()
    legend: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Method → colour and dash; a reader can hide each."""
    html: str = ""
    """Written as it is, below the rest."""

    def render(self, name: str) -> str:
        """Return the section as HTML; `name` is its anchor, and begins the names of its parts."""
        text = "".join(f"<p>{escape(each)}</p>" for each in self.text)
        switches = "".join(_switch(switch, f"{name}-{switch.name}") for switch in self.switches)
        controls = f'<div class="controls">{switches}</div>' if switches else ""
        charts = "".join(_chart(chart, f"{name}-{i}") for i, chart in enumerate(self.charts))
        return (
            f'<section id="{name}"><h2>{escape(self.title)}</h2>{text}{controls}'
            f'{_legend(self.legend)}<div class="charts">{charts}</div>{self.html}</section>'
        )


def _switch(switch: Switch, name: str) -> str:
    """Return a choice: buttons of which one is pressed, or a list where there are many."""
    words, options = escape(switch.words), list(switch.options.items())
    if len(options) > 4:
        rows = "".join(f'<option value="{escape(v)}">{escape(t)}</option>' for v, t in options)
        return (
            f'<label class="switch"><span>{words}</span>'
            f'<select data-switch="{switch.name}">{rows}</select></label>'
        )
    buttons = "".join(
        f'<label><input type="radio" name="{name}" data-switch="{switch.name}" '
        f'value="{escape(value)}"{" checked" if i == 0 else ""}><span>{escape(text)}</span></label>'
        for i, (value, text) in enumerate(options)
    )
    return f'<fieldset class="switch"><legend>{words}</legend>{buttons}</fieldset>'


def _legend(legend: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a button for every method, with its line; pressed is shown."""
    if len(legend) < 2:
        return ""
    buttons = "".join(
        f'<button type="button" aria-pressed="true" data-method="{escape(method)}">'
        f'<svg width="34" height="10" aria-hidden="true"><line x1="1" x2="33" y1="5" y2="5" '
        f'stroke="{_stroke(line["color"])}" stroke-width="2.5" '
        f'stroke-dasharray="{"" if line["dash"] == "solid" else line["dash"].replace("px", "")}"/>'
        f"</svg>{escape(method)}</button>"
        for method, line in legend.items()
    )
    return f'<div class="legend" role="group" aria-label="methods shown">{buttons}</div>'


def _stroke(color: str) -> str:
    """Return a colour; black is that of the text, which is light on a dark page."""
    return "currentColor" if color == "#000000" else color


def _chart(chart: Chart, name: str) -> str:
    """Return a figure: its title, the place where it is drawn, and its tables."""
    tables = "".join(
        f'<div data-view="{escape(key)}"{" hidden" if i else ""}>'
        f"{render_table(chart.title, view.table)}</div>"
        for i, (key, view) in enumerate(chart.views.items())
    )
    alt = next(iter(chart.views.values())).alt
    return (
        f'<figure id="{name}"{" data-zooms" if chart.zooms else ""}>'
        f"<figcaption>{escape(chart.title)}</figcaption>"
        f'<div class="plot" role="img" aria-label="{escape(alt)}" style="height:{chart.height}px">'
        f"</div><details><summary>The numbers as a table</summary>{tables}</details></figure>"
    )


def render_table(name: str, table: HtmlTable) -> str:
    """Return a table whose columns and rows have headers; a wide one scrolls, also by keyboard."""
    kinds = [
        ' class="words"' if i and any(len(row[i]) > _LONG for row in table.rows) else ""
        for i in range(len(table.header))
    ]
    head = "".join(
        f'<th scope="col"{kind}>{escape(cell)}</th>'
        for cell, kind in zip(table.header, kinds, strict=True)
    )
    body = "".join(
        f'<tr><th scope="row">{escape(row[0])}</th>'
        + "".join(f"<td{kind}>{escape(t)}</td>" for t, kind in zip(row[1:], kinds[1:], strict=True))
        + "</tr>"
        for row in table.rows
    )
    return (
        f'<div class="table" tabindex="0" role="region" aria-label="{escape(name)}: table">'
        f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>"
    )


def format_number(value: float, form: str = ".3g") -> str:
    """Return a number as text, a dash for none."""
    return format(value, form) if math.isfinite(value) else "—"


def round_values(values: np.ndarray) -> list[float | None]:
    """Return numbers with five digits, as short as they can be; none for what is not finite."""
    return [
        None if text in ("nan", "inf", "-inf") else float(text)
        for text in map("{:.5g}".format, values.tolist())
    ]


def plotly_label(text: str, most: int = 40) -> str:
    """Return a text as Plotly draws it as it is, which reads some HTML; a long one is shortened."""
    return escape(sanitize_name(text, most), quote=False)


def band_color(color: str) -> str:
    """Return a colour of six digits as one that lets most of what is behind it through."""
    red, green, blue = (int(color[i : i + 2], 16) for i in (1, 3, 5))
    return f"rgba({red},{green},{blue},0.14)"
