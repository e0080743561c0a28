"""The figures of a comparison."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.results import first_seeds
from asgrad.errors import sanitize_name, warn_on_error
from asgrad.trace import JobStatus, Trace

__all__ = [
    "STATUS_STYLES",
    "as_png",
    "axis_label",
    "seed_band",
    "common_curves",
    "convergence",
    "draw_traces",
    "gantt",
    "legend_handles",
    "line_styles",
    "write_figures",
]

# Okabe and Ito's colours, told apart by most colour-blind readers.
_COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
STATUS_STYLES = {
    JobStatus.APPLIED: ("#0072B2", "applied"),
    JobStatus.DROPPED: ("#D55E00", "dropped"),
    JobStatus.CANCELLED: ("#CC79A7", "cancelled"),
    JobStatus.IN_FLIGHT: ("#BBBBBB", "in flight"),
    JobStatus.LOST: ("#000000", "lost"),
}
_SENDING: dict[str, Any] = {"alpha": 0.45, "hatch": "////", "edgecolor": "white", "linewidth": 0.0}
_AWAY: dict[str, Any] = {
    "facecolor": "none", "hatch": "xxxx", "edgecolor": "#999999", "linewidth": 0.0,
}  # fmt: skip


def write_figures(comparison: Any, folder: Path, drawn: Mapping[str, bytes] | None = None) -> None:
    """Write convergence.png, delays.png and gantt.png of a `Comparison` into `folder`.

    `drawn` is what `draw_traces` has returned, if it was called before.
    """
    folder.mkdir(parents=True)
    drawn = {
        **as_png("convergence", lambda: convergence(comparison)),
        **(draw_traces(comparison.traces) if drawn is None else drawn),
    }
    for name, image in drawn.items():
        (folder / f"{name}.png").write_bytes(image)


def draw_traces(traces: Mapping[tuple[str, int], Trace]) -> dict[str, bytes]:
    """Return what traces alone show, as PNG by name; of each method the first seed."""
    first = {pair[0]: traces[pair] for pair in first_seeds(traces).items()}
    return {
        **as_png("delays", lambda: _plot_delays(first)),
        **as_png("gantt", lambda: gantt(first)),
    }


def as_png(name: str, draw: Callable[[], Any], dpi: int = 150) -> dict[str, bytes]:
    """Return a figure's file by its name.

    Where it cannot be drawn, for want of fonts say, there is none: the run is worth more.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    image = BytesIO()
    with warn_on_error(f"the run has no figure {name}.png"):
        figure = draw()
        with warnings.catch_warnings():  # a sign that the font lacks is drawn as a box
            warnings.filterwarnings("ignore", "Glyph .* missing from font")
            figure.set_dpi(dpi)
            FigureCanvasAgg(figure).print_png(image)  # `savefig` would draw all twice
        return {name: image.getvalue()}
    return {}


def _plain(text: str, most: int = 70) -> str:
    """Return a text that matplotlib draws as it is: no formula, nor one that legends leave out.

    One that would leave no room for the axes is shortened.
    """
    text = sanitize_name(text, most)
    return (" " if text.startswith("_") else "") + text.replace("$", r"\$")


def line_styles(methods: list[str]) -> dict[str, dict[str, Any]]:
    """Return a colour and a line style for every method; no two have both in common."""
    styles = {}
    for i, method in enumerate(methods):
        turn, color = divmod(i, len(_COLORS))
        # Solid, dashed, dotted; then dashes with ever more dots between them.
        dash: Any = ("-", "--", ":")[turn] if turn < 3 else (0, (5, 1.5) + (1, 1.5) * (turn - 2))
        styles[method] = {"color": _COLORS[color], "linestyle": dash}
    return styles


def convergence(comparison: Any) -> Any:
    """Draw the measure by step and by time at the chosen stepsizes, a row a panel.

    Lines are medians over the seeds, bands as `seed_band` says. Along the axis of the limit every
    method goes from the start to the horizon. All panels have one scale, so that they compare.

    Parameters
    ----------
    comparison : Comparison

    Returns
    -------
    matplotlib.figure.Figure
    """
    from matplotlib.figure import Figure

    panels, measure = comparison.panels, comparison.rule.judged
    styles = line_styles(list(dict.fromkeys(cell.method for cell in comparison.cells)))
    figure = Figure(figsize=(11, 0.4 + 4.4 * len(panels)), layout="constrained")
    rows = figure.subplots(len(panels), 2, sharey="row", squeeze=False)
    heights = []
    for panel, (by_step, by_time) in zip(panels, rows, strict=True):
        chosen = {
            c.method: c.stepsize for c in comparison.cells if c.chosen and c.panel == panel.name
        }
        for method, stepsize in chosen.items():
            runs = comparison.runs(panel.name, method)
            for axes, abscissa in ((by_step, "steps"), (by_time, "times")):
                grid, curves = common_curves(runs, stepsize, measure.name, abscissa)
                axes.plot(
                    grid, np.median(curves, axis=0), label=_plain(method), linewidth=1.6,
                    **styles[method],
                )  # fmt: skip
                if len(runs) > 1:
                    low, high, _ = seed_band(curves)
                    color = styles[method]["color"]
                    axes.fill_between(grid, low, high, color=color, alpha=0.12, linewidth=0)
        if not chosen:
            for axes in (by_step, by_time):
                said = {"ha": "center", "transform": axes.transAxes}
                axes.text(0.5, 0.5, "Every method diverged at every stepsize.", **said)
        for i, target in enumerate(panel.targets):
            by_time.axhline(target, color="#777777", linewidth=0.8)
            by_time.annotate(
                "target" if len(panel.targets) == 1 else f"target {i + 1}", (1.01, target),
                xycoords=("axes fraction", "data"), ha="left", va="center", fontsize=8,
                color="#555555",
            )  # fmt: skip
        # From the left, so that a long title goes on over the other axes.
        by_step.set_title(f"{_plain(panel.title, 110)}\nby step", fontsize=10, loc="left")
        by_time.set_title("by time", fontsize=10, loc="left")
        by_step.set(xlabel="server step", ylabel=axis_label(measure))
        by_step.set_xscale("symlog", linthresh=1.0)  # it begins at step 0
        by_time.set(xlabel="time (s)")
        drawn = [np.ravel(line.get_ydata()) for line in by_time.lines]
        heights.append(np.concatenate([*drawn, np.ravel(panel.start[measure.name])]))
    # A loss may be negative, an accuracy is a share; within a decade logarithms have few ticks.
    falls = any(each.max() > 10 * each.min() for each in heights)
    is_log = measure.sign > 0 and falls and min(each.min() for each in heights) > 0
    for axes in rows.flat:
        axes.set_xlim(left=0)
        axes.set_yscale("log" if is_log else "linear")
        axes.grid(alpha=0.25)
    _add_legend(figure)
    return figure


def legend_handles(figure: Any) -> dict[str, Any]:
    """Return what stands in the legend of a figure, by its label."""
    return {
        label: handle
        for axes in figure.axes
        for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
    }


def _add_legend(figure: Any) -> None:
    """Put the legend beside the axes, or under them where long names would leave no room."""
    handles = legend_handles(figure)
    longest = max(map(len, handles), default=0)
    place: dict[str, Any] = {"loc": "outside right upper"}
    if longest > 30:
        width, height = figure.get_size_inches()
        n_columns = max(1, int(14 * width / (longest + 6)))  # some 14 letters an inch
        figure.set_size_inches(width, height + 0.2 * math.ceil(len(handles) / n_columns))
        place = {"loc": "outside lower left", "ncols": n_columns}
    if handles:
        figure.legend(handles.values(), handles.keys(), fontsize=9, **place)


def axis_label(measure: Any) -> str:
    """Return the label of the measure's axis."""
    return "‖∇f(x)‖" if measure.name == "gradient_norm" else str(measure.words)


def common_curves(
    runs: list[Any], stepsize: float, measure: str, abscissa: str
) -> tuple[np.ndarray, np.ndarray]:
    """Return a grid along an axis and the seeds' curves on it, each holding its last value.

    Where the seeds were looked at in common, that is the grid; else all places at which one was,
    with straight lines between those of each seed.
    """
    grid = np.unique(np.concatenate([getattr(run, abscissa) for run in runs]))
    curves = []
    for run in runs:
        lane = int(np.flatnonzero(np.isclose(run.stepsizes, stepsize, rtol=1e-12, atol=0))[0])
        curves.append(np.interp(grid, getattr(run, abscissa), getattr(run, measure)[:, lane]))
    return grid, np.array(curves)


def seed_band(curves: np.ndarray) -> tuple[np.ndarray, np.ndarray, str]:
    """Return how low and how high the seeds' curves go, and what that is, in words.

    Of ten and more the middle half: the extremes of many say more of their number than of a method.
    """
    if len(curves) < 10:
        return curves.min(axis=0), curves.max(axis=0), "go from the least to the most"
    low, high = np.quantile(curves, (0.25, 0.75), axis=0)
    return low, high, "hold the middle half"


def _plot_delays(traces: Mapping[str, Trace]) -> Any:
    """The share of applied gradients whose delay is at least τ."""
    from matplotlib.figure import Figure

    styles = line_styles(list(traces))
    figure = Figure(figsize=(8.5, 4.4), layout="constrained")
    axes = figure.subplots()
    curves = {method: _shares(trace.delays) for method, trace in traces.items()}
    alike: dict[bytes, list[str]] = {}  # of equal curves only the last would be seen
    for method, curve in curves.items():
        alike.setdefault(curve.tobytes(), []).append(method)
    for methods in alike.values():
        values, at_least = curves[methods[0]]
        if not values.size:
            continue
        axes.step(
            np.append(0, values),
            np.append(1.0, at_least),
            where="pre",
            label=_plain(", ".join(methods)),
            linewidth=1.6,
            marker="." if values.size == 1 else None,
            clip_on=values.size > 1,
            **styles[methods[0]],
        )
    axes.set(
        xlabel="delay τ (server steps)",
        ylabel="share of gradients with delay ≥ τ",
        xscale="symlog",
        yscale="log",
        title="delays of the applied gradients",
    )
    axes.set_xlim(left=0)
    axes.grid(alpha=0.25)
    _add_legend(figure)
    return figure


def _shares(delays: np.ndarray) -> np.ndarray:
    """Return every delay that comes up, and the share of those that are as long at least."""
    values, first = np.unique(np.sort(delays), return_index=True)
    return np.array([values, 1.0 - first / max(delays.size, 1)])


def gantt(traces: Mapping[str, Trace]) -> Any:
    """Draw who worked when, a panel a trace: every job of the first moments, coloured by its fate.

    Ticks on top are steps.

    Parameters
    ----------
    traces : mapping of str to Trace
        By what stands above each.

    Returns
    -------
    matplotlib.figure.Figure
    """
    from matplotlib.figure import Figure

    n_columns = min(2, len(traces))
    n_rows = -(-len(traces) // n_columns)
    n_workers = max(trace.n_workers for trace in traces.values())
    height = min(0.16 * min(n_workers, 30) + 0.7, 4.0)
    figure = Figure(figsize=(11, n_rows * height + 0.5), layout="constrained")
    panels = figure.subplots(n_rows, n_columns, sharex=True, sharey=True, squeeze=False)
    window = max(_window(trace) for trace in traces.values())
    for axes in panels.flat[len(traces) :]:
        axes.set_visible(False)
    for axes, (method, trace) in zip(panels.flat, traces.items(), strict=False):
        _draw_jobs(axes, trace, window)
        steps = trace.step_times[trace.step_times <= window]
        axes.plot(steps, np.full(steps.size, -0.9), "|", color="black", markersize=5)
        few = " (first 30 workers)" if trace.n_workers > 30 else ""
        axes.set_title(f"{_plain(method)}{few}", fontsize=9)
        axes.set(xlim=(0, window), ylim=(min(n_workers, 30) - 0.4, -1.4))
    for column in panels.T:
        for lowest in [axes for axes in column if axes.get_visible()][-1:]:
            lowest.set_xlabel("time (s); ticks on top: server steps")
            lowest.tick_params(labelbottom=True)
    for axes in panels[:, 0]:
        axes.set_ylabel("worker")
    names = next(iter(traces.values())).header.names[:30]
    if names:  # all panels share an axis
        panels[0, 0].set_yticks(range(len(names)), [_plain(name, 20) for name in names], fontsize=7)
    else:
        panels[0, 0].yaxis.get_major_locator().set_params(integer=True)
    handles = _gantt_legend(traces.values())
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), fontsize=9)
    return figure


def _draw_jobs(axes: Any, trace: Trace, window: float) -> None:
    """Draw what every worker did: computing in full colour, then sending; and when it was away."""
    jobs, end_time = trace.jobs, trace.header.end_time
    end = np.where(np.isnan(jobs.arrival_time), end_time, jobs.arrival_time)
    computed = np.where(np.isnan(jobs.finish_time), end, jobs.finish_time)
    shown = ~np.isnan(jobs.start_time) & (jobs.start_time < window) & (jobs.worker < 30)
    for fate, (color, _) in STATUS_STYLES.items():
        rows = np.flatnonzero(shown & (jobs.fate == fate))
        workers, begin = jobs.worker[rows], jobs.start_time[rows]
        _draw_bars(axes, workers, begin, computed[rows], 0.8, color=color, edgecolor="white",
                   linewidth=0.5)  # fmt: skip
        rows = rows[end[rows] > computed[rows]]
        _draw_bars(axes, jobs.worker[rows], computed[rows], end[rows], 0.4, color=color, **_SENDING)
    gone = trace.absences
    rows = np.flatnonzero((gone.begin_time < window) & (gone.worker < 30))
    back = np.where(np.isnan(gone.end_time), end_time, gone.end_time)[rows]
    _draw_bars(axes, gone.worker[rows], gone.begin_time[rows], back, 0.8, **_AWAY)


def _draw_bars(
    axes: Any, workers: np.ndarray, begin: np.ndarray, end: np.ndarray, height: float, **look: Any
) -> None:
    """Draw a bar on each worker's line; as one thing, since matplotlib takes long for many."""
    from matplotlib.collections import PolyCollection

    if workers.size:
        low, high = workers - height / 2, workers + height / 2
        corners = np.array([[begin, low], [end, low], [end, high], [begin, high]])
        bars = PolyCollection(list(corners.transpose(2, 0, 1)), **look)
        axes.add_collection(bars, autolim=False)


def _gantt_legend(traces: Iterable[Trace]) -> list[Any]:
    """Return what the colours stand for, of those that every figure has and those that come up."""
    from matplotlib.patches import Patch

    traces = list(traces)
    fates: list[JobStatus] = [fate for fate in STATUS_STYLES if fate != JobStatus.LOST]
    if any((trace.jobs.fate == JobStatus.LOST).any() for trace in traces):
        fates.append(JobStatus.LOST)
    handles = [Patch(color=STATUS_STYLES[fate][0], label=STATUS_STYLES[fate][1]) for fate in fates]
    if any(not np.isnan(trace.jobs.finish_time).all() for trace in traces):
        awaits = any(trace.mixings.worker.size for trace in traces)
        label = "sending, or waiting for neighbours" if awaits else "sending"
        handles.append(Patch(facecolor="#0072B2", label=label, **_SENDING))
    if any(trace.absences.worker.size for trace in traces):
        handles.append(Patch(label="away", **_AWAY))
    return handles


def _window(trace: Trace) -> float:
    """Return a time in which the slowest worker ends about three jobs."""
    jobs = trace.jobs
    took = jobs.arrival_time - jobs.start_time
    longest = float(np.nanquantile(took, 0.99)) if np.isfinite(took).any() else 1.0
    return max(min(3.0 * longest, trace.header.end_time), 1e-9)
