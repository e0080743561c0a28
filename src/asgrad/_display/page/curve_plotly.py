"""The Plotly renderer of a `CurveChart`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

import numpy as np

from asgrad._display.labels import method_name
from asgrad._display.page.components import plotly_label, round_values
from asgrad.engine.replay.curve_chart import CurveChart, Series


def render_charts(
    charts: Sequence[CurveChart], styles: Mapping[str, Mapping[str, Any]], max_points: int
) -> list[dict[str, Any]]:
    """Return `charts` as Plotly figures with a common y-axis and at most `max_points` per line."""
    values = [value for chart in charts for value in chart.y.span]
    # The reader can switch the scale, so page.js needs the range for both.
    shown = {"linear": values, "log": [value for value in values if value > 0]}
    extents = {scale: [min(ends), max(ends)] for scale, ends in shown.items() if ends}
    figures = []
    for chart in charts:
        data = []
        for name, series in chart.series.items():
            data += _make_traces(name, series.select(chart.x.scale, max_points), styles[name])
        figures.append({"data": data, "layout": _make_layout(chart), "extents": extents})
    return figures


def _make_traces(method: str, series: Series, style: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the traces of a method: its band, if it has several seeds, and its line."""
    red, green, blue = bytes.fromhex(style["color"][1:])
    band: dict[str, Any] = {
        "x": round_values(np.append(series.x, series.x[::-1])),
        "y": round_values(np.append(series.low, series.high[::-1])),
        "fill": "toself", "fillcolor": f"rgba({red},{green},{blue},0.14)", "mode": "none",
        "hoverinfo": "skip",
    }  # fmt: skip
    line: dict[str, Any] = {
        "x": round_values(series.x),
        "y": round_values(series.median),
        "name": plotly_label(method_name(method)),
        "line": {"width": 2, **style},
        "mode": "lines" if np.isfinite(series.median).sum() > 1 else "markers",
        "zorder": int(method == "sync"),  # a method with the same curve must not hide the baseline
    }
    traces = [band, line] if series.n_seeds > 1 else [line]
    return [{"type": "scatter", "meta": method, **trace} for trace in traces]


def _make_layout(chart: CurveChart) -> dict[str, Any]:
    """Return the axes and the targets, which are labeled on the side that curves reach last."""
    side = "top" if chart.lower_is_better else "bottom"
    label = {"text": "target", "textposition": "start", "yanchor": side, "font": {"size": 11}}
    shapes = [
        {
            "type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": target, "y1": target,
            "line": {"color": "#777777", "width": 1, "dash": "dot"}, "label": label,
        }
        for target in chart.targets
    ]  # fmt: skip
    xaxis = {"title": {"text": chart.x.label}, "type": chart.x.scale, "rangemode": "tozero"}
    yaxis = {"title": {"text": escape(chart.y.label, quote=False)}, "type": chart.y.scale}
    yaxis |= {"tickformat": ".1~%"} if chart.y.is_percent else {}
    return {"xaxis": xaxis, "yaxis": yaxis, "shapes": shapes, "hovermode": "closest"}
