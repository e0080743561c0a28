"""The summary figure of a comparison: time to target as bars, next to the convergence curves."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from asgrad._display.curves import common_curves
from asgrad._display.formatting import format_seconds, format_speedup
from asgrad._display.labels import capitalize, literal_text, method_name, target_text
from asgrad._display.styles import line_styles, method_color
from asgrad.experiments.comparison.records import (
    ComparisonLike,
    Scenario,
    scenario_label,
    summarize_methods,
)
from asgrad.experiments.comparison.selection import BASELINE
from asgrad.experiments.comparison.views.labels import scenario_settings, time_words

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_N_HIGHLIGHTED = 2  # fastest methods, in addition to the baseline
_MAX_NAME_LENGTH = 44
_GRAY = "#555555"
# The layout is fixed, in inches, because an automatic layout would draw the figure twice.
_BARS_WIDTH, _GAP, _CURVES_WIDTH, _HEADER, _FOOTER = 4.0, 1.05, 4.2, 0.78, 0.72


@dataclass(frozen=True)
class _Bar:
    """The result of one method at its tuned stepsize. Times are in seconds, inf if not reached."""

    method: str
    stepsize: float
    """NaN if every stepsize diverged."""
    times: list[float]
    """Time to the first target for each seed."""
    end_time: float

    @property
    def median(self) -> float:
        """Median time to target over the seeds."""
        return float(np.median(self.times))


def summary_figure(comparison: ComparisonLike) -> Figure:
    """Plot the time to target and the convergence of each method, with one row per scenario.

    The left plot shows the median time to the first target as sorted bars, with whiskers for the
    range over seeds. Methods that miss the target have a hatched bar as long as their run. The
    right plot shows the best value so far over wall-clock time (median over seeds) and highlights
    the two fastest methods and synchronous SGD. `convergence` plots the raw curves.

    Parameters
    ----------
    comparison : Comparison
        The result of `asgrad.compare`.

    Returns
    -------
    matplotlib.figure.Figure
        Two axes per scenario: the bars and the curves.
    """
    from matplotlib.figure import Figure

    methods = {cell.method for cell in comparison.cells}
    left = 0.35 + 0.088 * max(len(_format_label(method)) for method in methods)
    width = max(left + _BARS_WIDTH + _GAP + _CURVES_WIDTH + 0.2, 11.5)
    plot_height = max(0.29 * len(methods), 2.4)
    row_height = _HEADER + plot_height + _FOOTER
    height = row_height * len(comparison.scenarios)
    figure = Figure(figsize=(width, height))
    for row, scenario in enumerate(comparison.scenarios):
        top = height - row * row_height
        bottom = (top - _HEADER - plot_height) / height
        start = left + _BARS_WIDTH + _GAP
        bar_axes, curve_axes = (
            figure.add_axes((x / width, bottom, extent / width, plot_height / height))
            for x, extent in ((left, _BARS_WIDTH), (start, width - start - 0.2))
        )
        bars = _sorted_bars(comparison, scenario)
        converged = [bar.method for bar in bars if not math.isnan(bar.stepsize)]
        fastest = [method for method in converged if method != BASELINE][:_N_HIGHLIGHTED]
        highlighted = [method for method in converged if method in (*fastest, BASELINE)]
        headline = literal_text(_make_headline(scenario, bars), 130)
        size = min(13, 112 * width / len(headline))  # long headlines must fit the width
        figure.text(0.15 / width, (top - 0.32) / height, headline, size=size, weight="bold")
        settings = literal_text(scenario_settings(comparison, scenario), 140)
        figure.text(0.15 / width, (top - 0.56) / height, settings, size=10, color=_GRAY)
        time = time_words(comparison.rule.sustained)
        _draw_bars(bar_axes, bars, highlighted, time, has_target=bool(scenario.targets))
        _draw_curves(curve_axes, comparison, scenario, bars, highlighted)
    return figure


def _format_label(method: str) -> str:
    """Return a method's name for tick labels and legends."""
    return literal_text(method_name(method), _MAX_NAME_LENGTH)


def _sorted_bars(comparison: ComparisonLike, scenario: Scenario) -> list[_Bar]:
    """Return one bar per method, fastest first. Ties keep the order of the comparison table."""
    bars = []
    for summary in summarize_methods(
        scenario, comparison.cells, comparison.rule, comparison.tuning
    ):
        key = summary.scenario, summary.method
        cells = [cell for cell in comparison.cells if (cell.scenario, cell.method) == key]
        times = [c.times_to_target[0] for c in cells if c.chosen and c.times_to_target]
        end_time = max(cell.end_time for cell in cells)
        bars.append(_Bar(summary.method, summary.stepsize, times or [math.inf], end_time))
    return sorted(bars, key=lambda bar: bar.median)


def _make_headline(scenario: Scenario, bars: list[_Bar]) -> str:
    """Return the title of a scenario's plots: which method reached the target first, and when."""
    best = bars[0]
    baseline = next((bar for bar in bars if bar.method == BASELINE), best)
    name, time = method_name(best.method), format_seconds(best.median, " s")
    n_tied = sum(bar.median == best.median for bar in bars)
    if all(math.isnan(bar.stepsize) for bar in bars):
        text = "every method diverged at every stepsize"
    elif not scenario.targets:
        text = "no target was set"
    elif math.isinf(best.median):
        text = "no method reached the target"
    elif n_tied > 1:
        text = f"{n_tied} methods reach the target first, in {time}"
    elif 0 < best.median < baseline.median < math.inf:
        speedup = format_speedup(baseline.median / best.median)
        text = f"{name} reaches the target {speedup} as fast as synchronous SGD"
        if max(best.times) >= min(baseline.times):
            text += " (the ranges over seeds overlap)"
    else:
        text = f"{name} reaches the target{' first,' if len(bars) > 1 else ''} in {time}"
    if scenario.name:
        return f"{capitalize(scenario_label(scenario.name))}: {text}"
    return text if text.startswith(name) else capitalize(text)


def _bar_text(bar: _Bar, has_target: bool) -> str:
    """Return the text next to a method's bar: its time to target, or why it has none."""
    if math.isnan(bar.stepsize):
        return "diverged"
    n_reached = sum(map(math.isfinite, bar.times))
    seeds = f"{n_reached} of {len(bar.times)} seeds"
    if math.isfinite(bar.median):
        time = format_seconds(bar.median, " s")
        return time if n_reached == len(bar.times) else f"{time} ({seeds})"
    if n_reached:
        return f"reached by only {seeds}"
    return f"not reached in {format_seconds(bar.end_time, ' s')}" if has_target else "no target"


def _draw_bars(
    axes: Axes, bars: list[_Bar], highlighted: list[str], time: str, has_target: bool
) -> None:
    """Draw each method's time to target as a horizontal bar. The axis label begins with `time`."""
    # A seed that misses the target extends the whisker to the end of the run.
    ends = [min(max(bar.times), bar.end_time) for bar in bars]
    limit = 1.18 * max(ends) or 1.0
    for y, (bar, end) in enumerate(zip(bars, ends, strict=True)):
        color, text = method_color(bar.method), _bar_text(bar, has_target)
        is_reached = math.isfinite(bar.median)
        if is_reached:
            axes.barh(y, bar.median, 0.7, color=color)
            if len(bar.times) > 1:
                shade = "#909090" if bar.method == BASELINE else "#222222"  # its bar is black
                axes.plot([min(bar.times), end], [y, y], "|-", color=shade, linewidth=1)
        elif has_target and not math.isnan(bar.stepsize):
            axes.barh(y, end, 0.7, fill=False, edgecolor=color, hatch="///", alpha=0.35)
        # Long texts do not fit to the right of a long bar and go inside it.
        is_inside = not is_reached or end + 0.018 * limit * len(text) > 1.02 * limit
        axes.annotate(
            text, (0 if is_inside else end, y), xytext=(6, 0), textcoords="offset points",
            va="center", size=9, color="black" if is_reached else _GRAY,
            weight="bold" if is_reached and bar.method in highlighted else "normal",
            bbox={"color": "white", "pad": 0.5} if is_inside else None,
        )  # fmt: skip
    axes.set_yticks(range(len(bars)), [_format_label(bar.method) for bar in bars])
    for label, bar in zip(axes.get_yticklabels(), bars, strict=True):
        label.set_fontweight("bold" if bar.method in highlighted else "normal")
    n_seeds = max(len(bar.times) for bar in bars)
    seeds = f", median and range over {n_seeds} seeds" if n_seeds > 1 else ""
    margin = 0.5 + max(5 - len(bars), 0) / 2  # keeps bars thin if there are few
    axes.set(
        xlabel=f"{time} to target (s){seeds}",
        xlim=(0, limit),
        ylim=(len(bars) - 1 + margin, -margin),
    )
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right"]].set_visible(False)


def _draw_curves(
    axes: Axes,
    comparison: ComparisonLike,
    scenario: Scenario,
    bars: list[_Bar],
    highlighted: list[str],
) -> None:
    """Draw the best value so far of each method over time, and the first target."""
    metric, styles = comparison.rule.metric, line_styles([bar.method for bar in bars])
    values = [scenario.start[metric.name], *scenario.targets[:1]]
    for bar in bars:
        if math.isnan(bar.stepsize):
            continue
        runs = comparison.runs(scenario.name, bar.method)
        times, curves = common_curves(runs, bar.stepsize, metric.name, "times")
        best = metric.sign * np.median(np.fmin.accumulate(metric.sign * curves, axis=1), axis=0)
        values.append(best[-1])
        if bar.method in highlighted:
            label = _format_label(bar.method)
            axes.plot(times, best, linewidth=2.4, label=label, **styles[bar.method])
        else:
            axes.plot(times, best, linewidth=0.9, alpha=0.3, zorder=1, **styles[bar.method])
    for target in scenario.targets[:1]:
        label = f"target: {target_text(metric, target)}"
        axes.axhline(target, color=_GRAY, linewidth=1, linestyle=(0, (4, 3)), label=label)
    if metric.sign > 0 and 0 < 5 * min(values) < max(values):
        axes.set_yscale("log")
        if max(values) < 100 * min(values):  # too few powers of ten to label the axis
            axes.yaxis.get_major_locator().set_params(subs=(1, 2, 5))  # type: ignore[call-arg]
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_formatter("")
    axes.set(xlabel="simulated wall-clock time (s)", ylabel=f"{metric.words}, best so far")
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_visible(bool(highlighted))  # there are no curves if every method diverged
    if highlighted:
        # Curves that reach the target leave this corner empty.
        corner = "upper right" if metric.sign > 0 else "lower right"
        corner = corner if math.isfinite(bars[0].median) else "best"
        axes.legend(loc=corner, fontsize=9, edgecolor="none", framealpha=0.75)
