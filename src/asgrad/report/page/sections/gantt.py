"""Who worked when, from the whole run down to single jobs; gantt.js draws what is zoomed to."""

from __future__ import annotations

import base64
from typing import Any

import numpy as np

from asgrad.report.figures import STATUS_STYLES
from asgrad.report.page.activity import OFFLINE, SENDING, Activity, JobWindow
from asgrad.report.page.components import Chart, Section, Switch, HtmlTable, ChartView, plotly_label, format_number
from asgrad.report.page.context import ReportContext
from asgrad.trace import JobStatus

_PATTERNS = {
    JobStatus.DROPPED: "\\",
    JobStatus.CANCELLED: "-",
    JobStatus.IN_FLIGHT: ".",
    JobStatus.LOST: "+",
}
_STATES = {
    **{
        int(fate): (words, color, _PATTERNS.get(fate, "")) for fate, (color, words) in STATUS_STYLES.items()
    },
    SENDING: ("sending", "#56B4E9", "/"),
    OFFLINE: ("away", "#999999", "x"),
}
"""Words, colour and pattern: colour alone carries nothing."""
_TICKS = 10**6  # in a window; times are whole numbers of them


def gantt(subject: ReportContext) -> Section:
    """Return the chart of one method at a time, and the shares of its workers' time as a table."""
    activities = subject.activities
    n_rows = next(iter(activities.values())).n_jobs.size
    views = {
        str(i): ChartView(
            f"Gantt chart of {n_rows} workers under {method}.",
            {"gantt": _figure(activity)},
            _table(activity),
        )
        for i, (method, activity) in enumerate(activities.items())
    }
    text = [
        "Zoom in until single jobs show: by the wheel or two fingers, by dragging over a span, or "
        "by the buttons. From afar a bar is as high as the share of the time that was spent so.",
        *subject.worker_notes,
    ]
    if any(len(activity.windows) > 1 for activity in activities.values()):
        text.append(
            "Of a run as long as this, single jobs are kept at its start, around the longest delay "
            "and at its end."
        )
    if any(activity.is_decentralized for activity in activities.values()):
        text.append("Where there is no server, sending includes waiting for neighbours.")
    if subject.n_workers > n_rows:
        text.append(
            f"Shown are {n_rows} of {subject.n_workers} workers, from the fastest to the slowest."
        )
    switches = []
    if len(views) > 1:
        switches = [Switch("method", "method", dict(zip(views, activities, strict=True)))]
    else:
        views = {"": views["0"]}
    chart = Chart("Workers over time", views, 150 + 22 * n_rows, zooms=True)
    return Section("What the workers did", text, switches, [chart])


def _figure(activity: Activity) -> dict[str, Any]:
    """Return what gantt.js draws from: shares as bytes, windows as columns of whole numbers."""
    used = [state for state in _STATES if activity.shares[state].any()]
    shares = (activity.shares[used] * 255).round().astype(np.uint8)
    return {
        "end": activity.end_time,
        "workers": [plotly_label(worker, 20) for worker in activity.workers],
        "states": [{"id": state, **_look(state)} for state in used],
        "bins": shares.shape[2],
        "shares": base64.b64encode(shares.tobytes()).decode(),
        "windows": [_columns(window) for window in activity.windows],
    }


def _look(state: int) -> dict[str, str]:
    """Return how a state is drawn."""
    words, color, pattern = _STATES[state]
    return {"name": words, "color": color, "pattern": pattern}


def _columns(window: JobWindow) -> dict[str, Any]:
    """Return a window's jobs; moments count from its begin, in millionths of it."""
    unit = max(window.end - window.begin, 1e-300) / _TICKS

    def ticks(moments: np.ndarray) -> list[int]:
        return [int(tick) for tick in ((moments - window.begin) / unit).round().tolist()]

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


def _table(activity: Activity) -> HtmlTable:
    """Return of every worker the jobs and the shares of its time."""
    shares = activity.shares.mean(axis=2)
    shown = [state for state in _STATES if shares[state].any()]
    header = ["worker", "jobs begun", *(_STATES[state][0] for state in shown), "idle"]
    rows = [
        [
            worker,
            str(activity.n_jobs[i]),
            *(format_number(float(shares[state, i]), ".1%") for state in shown),
            format_number(float(activity.idle[i]), ".1%"),
        ]
        for i, worker in enumerate(activity.workers)
    ]
    return HtmlTable(header, rows)
