"""Report section with the idle time and delays of each worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad._display.labels import method_name
from asgrad._display.page.activity import Activity
from asgrad._display.page.components import (
    Chart,
    ChartView,
    Section,
    format_number,
    plotly_label,
    round_values,
)
from asgrad._display.page.context import ReportContext
from asgrad._display.table_formats import TextTable


def by_worker_section(context: ReportContext) -> Section:
    """Return charts of each worker's idle time, mean delay and maximum delay."""
    idle = _make_view(context, "idle fraction", lambda activity: activity.idle, ".1%")
    idle.figure["layout"]["yaxis"] |= {"tickformat": ".0%", "range": [0, 1.02]}
    mean = _make_view(context, "mean delay (steps)", lambda activity: activity.mean_delay, ".3g")
    maximum = _make_view(
        context, "maximum delay (steps)", lambda activity: activity.longest_delay, ".0f"
    )
    charts = {"Idle time": idle, "Mean delay": mean, "Maximum delay": maximum}
    text = [
        "A worker is idle while it waits, sends or is offline. The delay (staleness) of a "
        "gradient is the number of server steps between reading the model and applying the "
        "gradient. Gradients still in flight at the end count with their delay so far.",
        *context.worker_notes,
    ]
    empty = [title for title, view in charts.items() if _is_empty(view)]
    if empty:
        text.append(f"{', '.join(empty)}: 0 for every worker.")
    longest = max(map(len, idle.figure["layout"]["xaxis"]["ticktext"]))
    visible = [
        Chart(title, {"": view}, 310 + 7 * longest)
        for title, view in charts.items()
        if title not in empty
    ]
    return Section("Idle time and delays", text, (), visible, context.styles if visible else {})


def _is_empty(view: ChartView) -> bool:
    """Return True if all values of a chart are 0, so that it would be blank."""
    return all(number == 0 for line in view.figure["data"] for number in line["y"])


def _choose_marker_sizes(curves: np.ndarray) -> list[float]:
    """Return sizes such that each row's markers are larger than the later ones that cover them."""
    tolerance = 0.02 * curves.max(initial=0, where=np.isfinite(curves))
    layers = np.zeros(len(curves))
    for i in reversed(range(len(curves) - 1)):
        is_close = np.isclose(curves[i + 1 :], curves[i], atol=tolerance, equal_nan=True)
        layers[i] = 1 + layers[i + 1 :][is_close.mean(axis=1) > 0.5].max(initial=-1)
    return [float(size) for size in 6 + 16 * layers / max(4, layers.max())]


def _make_view(
    context: ReportContext, label: str, values: Callable[[Activity], np.ndarray], form: str
) -> ChartView:
    """Return a chart of a statistic by worker: one line per method, or bars for a single method.

    `values` extracts the statistic, `label` names it, and `form` is its number format.
    """
    series = {method: values(activity) for method, activity in context.activities.items()}
    workers = next(iter(context.activities.values())).workers
    data: list[dict[str, Any]] = []
    sizes = _choose_marker_sizes(np.array(list(series.values()), float))
    for (method, numbers), size in zip(series.items(), sizes, strict=True):
        style = context.styles[method]
        options: dict[str, Any] = {"type": "bar", "marker": {"color": style["color"]}}
        if len(series) > 1:
            options = {"type": "scatter", "mode": "lines+markers", "line": {**style, "width": 2}}
            options["marker"] = {"size": size}
        positions = list(range(len(workers)))
        name = plotly_label(method_name(method))
        line = {"x": positions, "y": round_values(numbers), "name": name, "meta": method}
        data.append({**line, **options})
    stride = -(-len(workers) // 20)
    names = [plotly_label(worker, 15) for worker in workers[::stride]]
    layout = {
        "xaxis": {
            "title": {"text": "worker", "standoff": 10},
            "tickvals": list(range(len(workers)))[::stride],
            "ticktext": names,
            "automargin": True,
            # rotate long names so they fit
            **({"tickangle": 90} if max(map(len, names)) > 5 else {}),
        },
        "yaxis": {"title": {"text": label}, "rangemode": "tozero"},
        "hovermode": "closest",
    }
    rows = [
        [worker, *(format_number(float(numbers[i]), form) for numbers in series.values())]
        for i, worker in enumerate(workers)
    ]
    kind = "Lines" if len(series) > 1 else "Bars"
    alt = f"{kind} over {len(workers)} workers: {label}."
    table = TextTable(["worker", *map(method_name, series)], rows)
    return ChartView(alt, {"data": data, "layout": layout}, table)
