"""Telling the download, the computation and the upload of a job apart in measured times."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

import numpy as np

from asgrad._base.tables.durations import split_unit
from asgrad._base.tables.names import list_names
from asgrad.trace import Trace

COMPUTING = "computing"
UPLOADS = "uploads"
DOWNLOADS = "downloads"
ALL_PARTS = COMPUTING, UPLOADS, DOWNLOADS
LINK_NAMES = {UPLOADS: "uplink", DOWNLOADS: "downlink"}

_TIME = "(time|duration|runtime|seconds|latency|delay)"
_COLUMNS = {
    part: re.compile(rf"((t|{_TIME})_)?({word})|(\w+_)?({word})_?{_TIME}")
    for part, word in {
        COMPUTING: "comp(ute|uting|utation)?|train(ing)?|fit",
        UPLOADS: "upload|uplink",
        DOWNLOADS: "download|downlink",
    }.items()
}


def measure_parts(trace: Trace, parts: Sequence[str]) -> list[np.ndarray]:
    """Return each worker's seconds for the `parts` of its delivered jobs, without queueing.

    They are per gradient if they include the computation, and otherwise per message.
    """
    jobs = trace.jobs
    is_timed = jobs.delivered & ~np.isnan(jobs.start_time)
    times = []
    for worker in range(trace.n_workers):
        rows = np.flatnonzero(jobs.worker == worker)
        start, arrival = jobs.start_time[rows], jobs.arrival_time[rows]
        finish = np.fmin(jobs.finish_time[rows], arrival)
        seconds = {
            DOWNLOADS: start - np.maximum(jobs.assign_time[rows], _get_previous(finish)),
            COMPUTING: finish - start,
            UPLOADS: arrival - np.maximum(finish, _get_previous(arrival)),
        }
        if starts_with_download(trace):
            seconds[DOWNLOADS] = seconds[UPLOADS] = (arrival - finish) / 2
        total = np.maximum([seconds[part] for part in parts], 0).sum(axis=0)
        times.append((total / jobs.work[rows] if COMPUTING in parts else total)[is_timed[rows]])
    return times


def starts_with_download(trace: Trace) -> bool:
    """Return True if jobs start when they are sent, and both messages follow `finish_time`."""
    return trace.header.times == "measured:ray"


def _get_previous(times: np.ndarray) -> np.ndarray:
    return np.fmax.accumulate(np.append(-np.inf, times))[:-1]


def is_message_column(stem: str) -> bool:
    """Return True if a column's name, without its unit, denotes times of uploads or downloads."""
    return any(_COLUMNS[part].fullmatch(stem) for part in LINK_NAMES)


def describe_message_columns(
    parts: Sequence[str],
    make_spec: Callable[[str], str],
    header: Sequence[str],
    read: Sequence[str],
) -> tuple[str, str]:
    """Return an error on columns that are taken for another part of a job, and a note on others.

    The table stands for the `parts` of a job, and its columns `read` are used. `make_spec` returns
    the spec string that reads a column; for "", the present one.
    """
    kinds = {
        title: part
        for title in reversed(header)
        for part, pattern in _COLUMNS.items()
        if pattern.fullmatch(split_unit(title)[0])
    }
    columns = {part: title for title, part in kinds.items()}
    unused = [part for part in parts if part in LINK_NAMES and part in columns]
    links = "".join(f"+{LINK_NAMES[part]}:{make_spec(columns[part])}" for part in unused)
    messages = [title for title in read if kinds.get(title) in LINK_NAMES]
    misread = ignored = ""
    if messages and COMPUTING in parts:
        misread = (
            f"{list_names(messages)} would be read as computing time. Name the columns, as in "
            f"{make_spec(columns.get(COMPUTING, 'COLUMN'))}{links}"
        )
    elif unused and not messages:
        names = list_names([columns[part] for part in unused])
        if COMPUTING in parts:
            ignored = f"ignored {names}; for these transfer times, use {make_spec('')}{links}"
        else:
            misread = (
                f"{list_names([*read])} would be read as transfer time instead of {names}. Rename "
                f"that column if it holds no times, or else use {links}"
            )
    return misread, ignored
