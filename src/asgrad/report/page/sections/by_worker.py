"""Idle time and delays, worker by worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad.report.page.activity import Activity
from asgrad.report.page.components import Chart, Section, HtmlTable, ChartView, plotly_label, format_number, round_values
from asgrad.report.page.context import ReportContext


def by_worker(subject: ReportContext) -> Section:
    """Return of every worker how long it computed nothing, and the delays of its gradients."""
    idle = _view(subject, "idle share of the run", lambda activity: activity.idle, ".1%")
    idle.figure["layout"]["yaxis"] |= {"tickformat": ".0%", "range": [0, 1.02]}
    mean = _view(subject, "mean delay (steps)", lambda activity: activity.mean_delay, ".3g")
    most = _view(subject, "longest delay (steps)", lambda activity: activity.longest_delay, ".0f")
    charts = {"Idle time": idle, "Mean delay": mean, "Longest delay": most}
    text = [
        "Idle is a worker that computes nothing: it waits, sends, or is away. A delay counts the "
        "server's steps between the model that a gradient was computed at and the step that used "
        "it; for gradients still under way at the end, the steps until then.",
        *subject.worker_notes,
    ]
    nothing = [title for title, view in charts.items() if _is_empty(view)]
    if nothing:
        text.append(f"{', '.join(nothing)}: 0 for every worker.")
    longest = max(map(len, idle.figure["layout"]["xaxis"]["ticktext"]))
    shown = [
        Chart(title, {"": view}, 310 + 7 * longest)
        for title, view in charts.items()
        if title not in nothing
    ]
    return Section("Worker by worker", text, (), shown, subject.styles if shown else {})


def _is_empty(view: ChartView) -> bool:
    """Say whether all numbers are 0, of which bars and lines would show nothing."""
    return all(number == 0 for line in view.figure["data"] for number in line["y"])


def _view(
    subject: ReportContext, words: str, values: Callable[[Activity], np.ndarray], form: str
) -> ChartView:
    """Return a line for every method over the workers, or bars where there is one."""
    found = {method: values(activity) for method, activity in subject.activities.items()}
    workers = next(iter(subject.activities.values())).workers
    data: list[dict[str, Any]] = []
    for method, numbers in found.items():
        style = subject.styles[method]
        look: dict[str, Any] = {"type": "bar", "marker": {"color": style["color"]}}
        if len(found) > 1:
            look = {"type": "scatter", "mode": "lines+markers", "line": {**style, "width": 2}}
        places = list(range(len(workers)))
        line = {"x": places, "y": round_values(numbers), "name": plotly_label(method), "meta": method}
        data.append({**line, **look})
    every = -(-len(workers) // 20)
    names = [plotly_label(worker, 15) for worker in workers[::every]]
    layout = {
        "xaxis": {
            "title": {"text": "worker", "standoff": 10},
            "tickvals": list(range(len(workers)))[::every],
            "ticktext": names,
            "automargin": True,
            **({"tickangle": 90} if max(map(len, names)) > 5 else {}),  # all fit, upright
        },
        "yaxis": {"title": {"text": words}, "rangemode": "tozero"},
        "hovermode": "closest",
    }
    rows = [
        [worker, *(format_number(float(numbers[i]), form) for numbers in found.values())]
        for i, worker in enumerate(workers)
    ]
    kind = "Lines" if len(found) > 1 else "Bars"
    alt = f"{kind} over {len(workers)} workers: {words}."
    return ChartView(alt, {"data": data, "layout": layout}, HtmlTable(["worker", *found], rows))
