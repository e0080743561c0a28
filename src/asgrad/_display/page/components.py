"""Building blocks of the HTML report's sections, and their rendering.

A section may have switches, controls that select for example the metric or the axis. A chart has
one view per combination of their values. For accessibility, each view has a table with the same
data. Figures are Plotly dictionaries without text or grid colors, which the page's theme adds.
"""

from __future__ import annotations

import math
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

import numpy as np

from asgrad._display.file_names import hide_folders
from asgrad._display.labels import method_name
from asgrad._display.table_formats import TextTable, format_html
from asgrad.errors import sanitize_name

SCALE = "scale"
"""Name of the switch between linear and logarithmic axes. It needs no separate views."""
_LINE_LENGTH = 20  # characters; longer labels leave no space for the chart on a phone
_MAX_LENGTH = 80


@dataclass(frozen=True)
class Switch:
    """A group of radio buttons, or a drop-down list, that selects what a section's charts show."""

    name: str
    words: str
    options: Mapping[str, str]
    """The label of each value. The first is the default."""


@dataclass(frozen=True)
class ChartView:
    """One variant of a chart, such as the loss by time: a figure and a table of the same data."""

    alt: str
    """Alternative text for screen readers."""
    figure: dict[str, Any]
    """Plotly's `data` and `layout`, or a `gantt` entry from which gantt.js builds them."""
    table: TextTable


@dataclass(frozen=True)
class Chart:
    """A chart of the HTML report, with one variant (view) per setting of its section's switches."""

    title: str
    views: Mapping[str, ChartView]
    """Views by the switch values, joined by spaces. The key is "" if there are no switches."""
    height: int = 380
    """Height in pixels."""
    zooms: bool = False
    """Whether the chart has zoom buttons for the x-axis, which work without a mouse."""


@dataclass(frozen=True)
class Section:
    """A section of the HTML report: a title, paragraphs, controls, charts and a legend."""

    title: str
    text: Sequence[str] = ()
    """Paragraphs above the charts."""
    switches: Sequence[Switch] = ()
    charts: Sequence[Chart] = ()
    legend: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The color and dash pattern of each method. Legend entries toggle their lines."""
    html: str = ""
    """Raw HTML to append after the charts."""
    fold: str = ""
    """If set, only the first paragraph is visible, and a control with this label opens the rest."""
    lead: str = ""
    """Raw HTML to insert after the first paragraph, outside the fold."""

    def render(self, name: str) -> str:
        """Return the section as HTML. `name` is its anchor and the prefix of its element IDs."""
        text = [f"<p>{escape(paragraph)}</p>" for paragraph in self.text]
        if self.fold:
            text.insert(1, f'<details class="fold"><summary>{escape(self.fold)}</summary>')
        text.insert(1, self.lead)
        switches = "".join(_render_switch(item, f"{name}-{item.name}") for item in self.switches)
        controls = f'<div class="controls">{switches}</div>' if switches else ""
        charts = "".join(_render_chart(chart, f"{name}-{i}") for i, chart in enumerate(self.charts))
        return (
            f'<section id="{name}"><h2>{escape(self.title)}</h2>{"".join(text)}{controls}'
            f'{_render_legend(self.legend)}<div class="charts">{charts}</div>{self.html}'
            f"{'</details>' if self.fold else ''}</section>"
        )


def _render_switch(switch: Switch, name: str) -> str:
    """Return a switch as radio buttons, or as a drop-down list if it has more than four options."""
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


def _render_legend(legend: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a legend with one toggle button per method."""
    if len(legend) < 2:
        return ""
    buttons = "".join(
        f'<button type="button" aria-pressed="true" data-method="{escape(method)}">'
        f'<svg width="34" height="10" aria-hidden="true"><line x1="1" x2="33" y1="5" y2="5" '
        f'stroke="{_css_color(line["color"])}" stroke-width="2.5" '
        f'stroke-dasharray="{"" if line["dash"] == "solid" else line["dash"].replace("px", "")}"/>'
        f"</svg>{escape(method_name(method))}</button>"
        for method, line in legend.items()
    )
    return f'<div class="legend" role="group" aria-label="methods shown">{buttons}</div>'


def _css_color(color: str) -> str:
    """Return a CSS color. Black becomes the text color, which is light in the dark theme."""
    return "currentColor" if color == "#000000" else color


def _render_chart(chart: Chart, name: str) -> str:
    """Return a chart as HTML: its caption, its plot container and its data tables."""
    tables = "".join(
        f'<div data-view="{escape(key)}"{" hidden" if i else ""}>'
        f"{format_html(view.table, chart.title)}</div>"
        for i, (key, view) in enumerate(chart.views.items())
    )
    alt = next(iter(chart.views.values())).alt
    return (
        f'<figure id="{name}"{" data-zooms" if chart.zooms else ""}>'
        f"<figcaption>{escape(chart.title)}</figcaption>"
        f'<div class="plot" role="img" aria-label="{escape(alt)}" style="height:{chart.height}px">'
        f"</div><details><summary>Data table</summary>{tables}</details></figure>"
    )


def render_image(png: bytes, alt: str) -> str:
    """Return an embedded PNG image with the alternative text `alt`."""
    return f'<img src="data:image/png;base64,{b64encode(png).decode()}" alt="{escape(alt)}">'


def render_titled_table(kind: str, title: str, table: TextTable) -> str:
    """Return `table` as HTML below the heading `title`. Screen readers also announce its `kind`."""
    return f"<h3>{escape(title)}</h3>{format_html(table, kind + title)}"


def format_number(value: float, form: str = ".3g") -> str:
    """Format a number; non-finite values become a dash."""
    return format(value, form) if math.isfinite(value) else "—"


def round_values(values: np.ndarray) -> list[float | None]:
    """Round values to five significant digits to shrink the JSON; non-finite ones become None."""
    return [
        None if text in ("nan", "inf", "-inf") else float(text)
        for text in map("{:.5g}".format, values.tolist())
    ]


def plotly_label(text: str, max_length: int = 40) -> str:
    """Shorten a label and escape it, because Plotly interprets some HTML."""
    return escape(sanitize_name(hide_folders(text), max_length), quote=False)


def wrap_label(label: str) -> str:
    """Return a method's name as a Plotly label, broken between its parts and parameters."""
    lines = [""]
    for word in re.split(r"(?<=[+:,])(?=\D)|(?= \()", sanitize_name(label, _MAX_LENGTH)):
        if lines[-1] and len(lines[-1] + word) > _LINE_LENGTH:
            lines.append("")
        lines[-1] += word
    return "<br>".join(plotly_label(line.strip(), 28) for line in lines)
