"""Detailed figures of a comparison: convergence curves, delay distributions and Gantt charts."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Mapping
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._runs.compare_result import ComparisonResult, first_seeds
from asgrad.errors import warn_on_error
from asgrad.report.curves import common_curves, seed_band
from asgrad.report.labels import axis_label, literal_text, method_name, scenario_title
from asgrad.report.styles import line_styles
from asgrad.report.time_to_target import summary_figure
from asgrad.trace import JobStatus, Trace

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

__all__ = ["STATUS_STYLES", "as_png", "convergence", "draw_traces", "gantt", "write_figures"]

# The color and legend label of each job status.
STATUS_STYLES = {
    JobStatus.APPLIED: ("#0072B2", "applied"),
    JobStatus.DROPPED: ("#D55E00", "dropped"),
    JobStatus.CANCELLED: ("#CC79A7", "cancelled"),
    JobStatus.IN_FLIGHT: ("#BBBBBB", "in flight"),
    JobStatus.LOST: ("#000000", "lost"),
}
_SENDING: dict[str, Any] = {"alpha": 0.45, "hatch": "////", "edgecolor": "white", "linewidth": 0.0}
_OFFLINE: dict[str, Any] = {
    "facecolor": "none", "hatch": "xxxx", "edgecolor": "#999999", "linewidth": 0.0,
}  # fmt: skip


def write_figures(
    comparison: ComparisonResult, folder: Path, drawn: Mapping[str, bytes] | None = None
) -> None:
    """Write summary.png, convergence.png, delays.png and gantt.png for a comparison.

    Parameters
    ----------
    comparison : Comparison
        The result of `asgrad.compare`.
    folder : Path
        The folder to create for the figures. It must not exist.
    drawn : mapping of str to bytes, optional
        The result of an earlier call to `draw_traces`, to avoid drawing those figures again.
    """
    folder.mkdir(parents=True)
    drawn = {
        **as_png("summary", lambda: summary_figure(comparison)),
        **as_png("convergence", lambda: convergence(comparison)),
        **(draw_traces(comparison.traces) if drawn is None else drawn),
    }
    for name, image in drawn.items():
        (folder / f"{name}.png").write_bytes(image)


def draw_traces(traces: Mapping[tuple[str, int], Trace]) -> dict[str, bytes]:
    """Draw the delay distribution and the Gantt chart of the first seed of each method.

    Parameters
    ----------
    traces : mapping of (str, int) to Trace
        Traces by method and seed.

    Returns
    -------
    dict of str to bytes
        PNG images with the keys "delays" and "gantt".
    """
    first = {pair[0]: traces[pair] for pair in first_seeds(traces).items()}
    return {
        **as_png("delays", lambda: _plot_delays(first)),
        **as_png("gantt", lambda: gantt(first)),
    }


def as_png(name: str, draw: Callable[[], Figure], dpi: int = 150) -> dict[str, bytes]:
    """Render the figure that `draw` returns at `dpi` dots per inch, and return {name: PNG data}.

    If drawing fails, for example because no font is installed, warn and return an empty dict, so
    that the run is still saved.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    image = BytesIO()
    with warn_on_error(f"could not draw {name}.png"):
        figure = draw()
        with warnings.catch_warnings():  # missing glyphs are drawn as boxes
            warnings.filterwarnings("ignore", "Glyph .* missing from font")
            figure.set_dpi(dpi)
            FigureCanvasAgg(figure).print_png(image)  # `savefig` would draw everything twice
        return {name: image.getvalue()}
    return {}


def convergence(comparison: ComparisonResult) -> Figure:
    """Plot each method's metric by step and by time, with one row per scenario.

    Each method is shown at its tuned stepsize. Lines are medians over seeds, and bands show the
    range (the interquartile range for ten or more seeds). On the axis that limits the run, all
    curves span the full length. All scenarios use the same type of scale, logarithmic or linear.

    Parameters
    ----------
    comparison : Comparison
        The result of `asgrad.compare`.

    Returns
    -------
    matplotlib.figure.Figure
        Two axes per scenario: by step and by time.
    """
    from matplotlib.figure import Figure

    scenarios, measure = comparison.panels, comparison.rule.judged
    styles = line_styles(list(dict.fromkeys(cell.method for cell in comparison.cells)))
    figure = Figure(figsize=(11, 0.4 + 4.4 * len(scenarios)), layout="constrained")
    rows = figure.subplots(len(scenarios), 2, sharey="row", squeeze=False)
    heights = []
    for scenario, (by_step, by_time) in zip(scenarios, rows, strict=True):
        chosen = {
            c.method: c.stepsize for c in comparison.cells if c.chosen and c.panel == scenario.name
        }
        for method, stepsize in chosen.items():
            runs = comparison.runs(scenario.name, method)
            for axes, abscissa in ((by_step, "steps"), (by_time, "times")):
                grid, curves = common_curves(runs, stepsize, measure.name, abscissa)
                axes.plot(
                    grid, np.median(curves, axis=0), label=literal_text(method_name(method)),
                    linewidth=1.6,
                    **styles[method],
                )  # fmt: skip
                if len(runs) > 1:
                    low, high, _ = seed_band(curves)
                    color = styles[method]["color"]
                    axes.fill_between(grid, low, high, color=color, alpha=0.12, linewidth=0)
        if not chosen:
            for axes in (by_step, by_time):
                placement = {"ha": "center", "transform": axes.transAxes}
                axes.text(0.5, 0.5, "Every method diverged at every stepsize.", **placement)
        for i, target in enumerate(scenario.targets):
            by_time.axhline(target, color="#777777", linewidth=0.8)
            by_time.annotate(
                "target" if len(scenario.targets) == 1 else f"target {i + 1}", (1.01, target),
                xycoords=("axes fraction", "data"), ha="left", va="center", fontsize=8,
                color="#555555",
            )  # fmt: skip
        # Left-aligned, so that a long title extends over the second plot.
        title = literal_text(scenario_title(comparison, scenario), 115)
        by_step.set_title(f"{title}\nby step", fontsize=10, loc="left")
        by_time.set_title("by time", fontsize=10, loc="left")
        by_step.set(xlabel="server step", ylabel=axis_label(measure))
        by_step.set_xscale("symlog", linthresh=1.0)  # includes step 0
        by_time.set(xlabel="time (s)")
        drawn = [np.ravel(line.get_ydata()) for line in by_time.lines]
        heights.append(np.concatenate([*drawn, np.ravel(scenario.start[measure.name])]))
    # Use a linear scale for accuracies, for negative losses and for ranges within one decade.
    spans_decade = any(values.max() > 10 * values.min() for values in heights)
    is_log = measure.sign > 0 and spans_decade and min(values.min() for values in heights) > 0
    for axes in rows.flat:
        axes.set_xlim(left=0)
        axes.set_yscale("log" if is_log else "linear")
        axes.grid(alpha=0.25)
    _add_legend(figure)
    return figure


def legend_handles(figure: Figure) -> dict[str, Artist]:
    """Return the legend handles of all axes of a figure, by label."""
    return {
        label: handle
        for axes in figure.axes
        for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
    }


def _add_legend(figure: Figure) -> None:
    """Add the legend to the right of the axes, or below them if the labels are long."""
    handles = legend_handles(figure)
    longest = max(map(len, handles), default=0)
    placement: dict[str, Any] = {"loc": "outside right upper"}
    if longest > 30:
        width, height = figure.get_size_inches()
        n_columns = max(1, int(14 * width / (longest + 6)))  # about 14 characters per inch
        figure.set_size_inches(width, height + 0.2 * math.ceil(len(handles) / n_columns))
        placement = {"loc": "outside lower left", "ncols": n_columns}
    if handles:
        figure.legend(handles.values(), handles.keys(), fontsize=9, **placement)


def _plot_delays(traces: Mapping[str, Trace]) -> Figure:
    """Plot the fraction of applied gradients whose delay is at least τ."""
    from matplotlib.figure import Figure

    styles = line_styles(list(traces))
    figure = Figure(figsize=(8.5, 4.4), layout="constrained")
    axes = figure.subplots()
    curves = {method: _tail_fractions(trace.delays) for method, trace in traces.items()}
    groups: dict[bytes, list[str]] = {}  # identical curves would hide each other
    for method, curve in curves.items():
        groups.setdefault(curve.tobytes(), []).append(method)
    for methods in groups.values():
        values, at_least = curves[methods[0]]
        if not values.size:
            continue
        axes.step(
            np.append(0, values),
            np.append(1.0, at_least),
            where="pre",
            label=literal_text(", ".join(map(method_name, methods))),
            linewidth=1.6,
            marker="." if values.size == 1 else None,
            clip_on=values.size > 1,
            **styles[methods[0]],
        )
    axes.set(
        xlabel="delay τ (server steps)",
        ylabel="fraction of gradients with delay ≥ τ",
        xscale="symlog",
        yscale="log",
        title="Delay (staleness) of applied gradients",
    )
    axes.set_xlim(left=0)
    axes.grid(alpha=0.25)
    _add_legend(figure)
    return figure


def _tail_fractions(delays: np.ndarray) -> np.ndarray:
    """Return the distinct delays and the fraction of delays at least as large as each."""
    values, first = np.unique(np.sort(delays), return_index=True)
    return np.array([values, 1.0 - first / max(delays.size, 1)])


def gantt(traces: Mapping[str, Trace]) -> Figure:
    """Plot the first jobs of each trace as a Gantt chart, colored by job status.

    Ticks along the top mark server steps. At most 30 workers are shown.

    Parameters
    ----------
    traces : mapping of str to Trace
        The traces, by recipe label or another title.

    Returns
    -------
    matplotlib.figure.Figure
        One chart per trace.
    """
    from matplotlib.figure import Figure

    n_columns = min(2, len(traces))
    n_rows = -(-len(traces) // n_columns)
    n_workers = max(trace.n_workers for trace in traces.values())
    height = min(0.16 * min(n_workers, 30) + 0.7, 4.0)
    figure = Figure(figsize=(11, n_rows * height + 0.5), layout="constrained")
    panels = figure.subplots(n_rows, n_columns, sharex=True, sharey=True, squeeze=False)
    window = max(_choose_time_span(trace) for trace in traces.values())
    for axes in panels.flat[len(traces) :]:
        axes.set_visible(False)
    for axes, (method, trace) in zip(panels.flat, traces.items(), strict=False):
        _draw_jobs(axes, trace, window)
        steps = trace.step_times[trace.step_times <= window]
        axes.plot(steps, np.full(steps.size, -0.9), "|", color="black", markersize=5)
        suffix = " (first 30 workers)" if trace.n_workers > 30 else ""
        axes.set_title(literal_text(method_name(method)) + suffix, fontsize=9)
        axes.set(xlim=(0, window), ylim=(min(n_workers, 30) - 0.4, -1.4))
    for column in panels.T:
        for lowest in [axes for axes in column if axes.get_visible()][-1:]:
            lowest.set_xlabel("time (s); ticks on top: server steps")
            lowest.tick_params(labelbottom=True)
    for axes in panels[:, 0]:
        axes.set_ylabel("worker")
    names = next(iter(traces.values())).header.names[:30]
    if names:  # all charts share the y-axis
        labels = [literal_text(name, 20) for name in names]
        panels[0, 0].set_yticks(range(len(names)), labels, fontsize=7)
    else:
        panels[0, 0].yaxis.get_major_locator().set_params(integer=True)
    handles = _make_gantt_legend(traces.values())
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), fontsize=9)
    return figure


def _draw_jobs(axes: Axes, trace: Trace, window: float) -> None:
    """Draw the computation, upload and offline periods that start in the first `window` seconds."""
    jobs, end_time = trace.jobs, trace.header.end_time
    end = np.where(np.isnan(jobs.arrival_time), end_time, jobs.arrival_time)
    computed = np.where(np.isnan(jobs.finish_time), end, jobs.finish_time)
    shown = ~np.isnan(jobs.start_time) & (jobs.start_time < window) & (jobs.worker < 30)
    for status, (color, _) in STATUS_STYLES.items():
        rows = np.flatnonzero(shown & (jobs.fate == status))
        workers, begin = jobs.worker[rows], jobs.start_time[rows]
        _draw_bars(axes, workers, begin, computed[rows], 0.8, color=color, edgecolor="white",
                   linewidth=0.5)  # fmt: skip
        rows = rows[end[rows] > computed[rows]]
        _draw_bars(axes, jobs.worker[rows], computed[rows], end[rows], 0.4, color=color, **_SENDING)
    absences = trace.absences
    rows = np.flatnonzero((absences.begin_time < window) & (absences.worker < 30))
    return_time = np.where(np.isnan(absences.end_time), end_time, absences.end_time)[rows]
    _draw_bars(axes, absences.worker[rows], absences.begin_time[rows], return_time, 0.8, **_OFFLINE)


def _draw_bars(
    axes: Axes, workers: np.ndarray, begin: np.ndarray, end: np.ndarray, height: float, **style: Any
) -> None:
    """Draw horizontal bars as one collection, which is much faster than separate patches."""
    from matplotlib.collections import PolyCollection

    if workers.size:
        low, high = workers - height / 2, workers + height / 2
        corners = np.array([[begin, low], [end, low], [end, high], [begin, high]])
        bars = PolyCollection(list(corners.transpose(2, 0, 1)), **style)
        axes.add_collection(bars, autolim=False)


def _make_gantt_legend(traces: Iterable[Trace]) -> list[Patch]:
    """Return the legend entries. Lost, sending and offline are listed only if they occur."""
    from matplotlib.patches import Patch

    traces = list(traces)
    statuses: list[JobStatus] = [status for status in STATUS_STYLES if status != JobStatus.LOST]
    if any((trace.jobs.fate == JobStatus.LOST).any() for trace in traces):
        statuses.append(JobStatus.LOST)
    handles = [
        Patch(color=STATUS_STYLES[status][0], label=STATUS_STYLES[status][1]) for status in statuses
    ]
    if any(not np.isnan(trace.jobs.finish_time).all() for trace in traces):
        is_decentralized = any(trace.mixings.worker.size for trace in traces)
        label = "sending, or waiting for neighbors" if is_decentralized else "sending"
        handles.append(Patch(facecolor="#0072B2", label=label, **_SENDING))
    if any(trace.absences.worker.size for trace in traces):
        handles.append(Patch(label="offline", **_OFFLINE))
    return handles


def _choose_time_span(trace: Trace) -> float:
    """Return the time span to plot, in seconds: about three jobs of the slowest worker."""
    jobs = trace.jobs
    durations = jobs.arrival_time - jobs.start_time
    longest = float(np.nanquantile(durations, 0.99)) if np.isfinite(durations).any() else 1.0
    return max(min(3.0 * longest, trace.header.end_time), 1e-9)
