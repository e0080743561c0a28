"""Report section with a zoomable Gantt chart, which gantt.js draws."""

from __future__ import annotations

import base64
from typing import Any

import numpy as np

from asgrad._display.labels import method_name
from asgrad._display.page.activity import OFFLINE, SENDING, Activity, JobWindow
from asgrad._display.page.components import (
    Chart,
    ChartView,
    Section,
    Switch,
    format_number,
    plotly_label,
)
from asgrad._display.page.context import ReportContext
from asgrad._display.table_formats import TextTable
from asgrad._display.trace_figures import STATUS_STYLES
from asgrad.trace import JobStatus

_PATTERNS = {
    JobStatus.DROPPED: "\\",
    JobStatus.CANCELLED: "-",
    JobStatus.IN_FLIGHT: ".",
    JobStatus.LOST: "+",
}
_STATES = {
    **{
        int(status): (words, color, _PATTERNS.get(status, ""))
        for status, (color, words) in STATUS_STYLES.items()
    },
    SENDING: ("sending", "#56B4E9", "/"),
    OFFLINE: ("offline", "#999999", "x"),
}
"""Label, color and pattern of each state. Patterns keep the chart readable without color."""
_TICKS = 10**6  # per window; times are stored as integer ticks


def gantt_section(context: ReportContext) -> Section:
    """Return the Gantt chart of one method at a time, with a table of time fractions per worker."""
    activities = context.activities
    n_rows = next(iter(activities.values())).n_jobs.size
    views = {
        str(i): ChartView(
            f"Gantt chart of {n_rows} workers under {method_name(method)}.",
            {"gantt": _encode_activity(activity)},
            _make_table(activity),
        )
        for i, (method, activity) in enumerate(activities.items())
    }
    text = [
        "The chart opens on the first jobs. To zoom, scroll, pinch, drag over a time range or use "
        "the buttons. When zoomed out, the height of a bar is the fraction of time spent in that "
        "state.",
        *context.worker_notes,
    ]
    if any(len(activity.windows) > 1 for activity in activities.values()):
        text.append(
            "For a run of this length, individual jobs are available only at the start, "
            "around the longest delay and at the end."
        )
    if any(activity.is_decentralized for activity in activities.values()):
        text.append("In decentralized methods, sending includes waiting for neighbors.")
    if context.n_workers > n_rows:
        text.append(
            f"The chart shows {n_rows} of {context.n_workers} workers, from the fastest to "
            "the slowest."
        )
    switches = []
    if len(views) > 1:
        switches = [
            Switch("method", "method", dict(zip(views, map(method_name, activities), strict=True)))
        ]
    else:
        views = {"": views["0"]}
    chart = Chart("Workers over time", views, 150 + 22 * n_rows, zooms=True)
    return Section("Worker activity", text, switches, [chart])


def _encode_activity(activity: Activity) -> dict[str, Any]:
    """Return the data from which gantt.js draws the chart, encoded compactly.

    Time fractions are stored as bytes, and individual jobs as columns of integers.
    """
    used = [state for state in _STATES if activity.shares[state].any()]
    shares = (activity.shares[used] * 255).round().astype(np.uint8)
    return {
        "end": activity.end_time,
        "workers": [plotly_label(worker, 20) for worker in activity.workers],
        "states": [{"id": state, **_state_style(state)} for state in used],
        "bins": shares.shape[2],
        "shares": base64.b64encode(shares.tobytes()).decode(),
        "windows": [_encode_window(window) for window in activity.windows],
    }


def _state_style(state: int) -> dict[str, str]:
    """Return the name, color and hatch pattern of a worker state, such as sending or offline."""
    name, color, pattern = _STATES[state]
    return {"name": name, "color": color, "pattern": pattern}


def _encode_window(window: JobWindow) -> dict[str, Any]:
    """Return a window's jobs, with times in millionths of the window, counted from its start."""
    unit = max(window.end - window.begin, 1e-300) / _TICKS

    def ticks(times: np.ndarray) -> list[int]:
        return [int(tick) for tick in ((times - window.begin) / unit).round().tolist()]

    return {
        "name": window.name,
        "begin": window.begin,
        "end": window.end,
        "unit": unit,
        "row": window.row.tolist(),
        "state": window.state.tolist(),
        "start": ticks(window.start),
        "finish": ticks(window.finish),
        "stop": ticks(window.stop),
        "delay": window.delay.tolist(),
        "steps": ticks(window.steps),
    }


def _make_table(activity: Activity) -> TextTable:
    """Return a table of each worker's job count and time fractions."""
    shares = activity.shares.mean(axis=2)
    shown = [state for state in _STATES if shares[state].any()]
    header = ["worker", "jobs started", *(_STATES[state][0] for state in shown), "idle"]
    rows = [
        [
            worker,
            str(activity.n_jobs[i]),
            *(format_number(float(shares[state, i]), ".1%") for state in shown),
            format_number(float(activity.idle[i]), ".1%"),
        ]
        for i, worker in enumerate(activity.workers)
    ]
    return TextTable(header, rows)
