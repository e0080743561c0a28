"""The summary figure of a comparison: time to target as bars, next to the convergence curves."""

from __future__ import annotations

import math
import textwrap
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._display.curves import common_curves
from asgrad._display.labels import capitalize, literal_text, method_name, target_text
from asgrad._display.styles import is_user_defined, line_styles
from asgrad.experiments.comparison.outcomes import Outcome
from asgrad.experiments.comparison.records import ComparisonLike, Scenario
from asgrad.experiments.comparison.selection import BASELINE, SelectionRule
from asgrad.experiments.comparison.verdict import Ranking
from asgrad.experiments.comparison.views.labels import (
    BOLD_NOTE,
    has_speedups,
    is_bold,
    median_text,
    rank_scenario,
    reached_text,
    scenario_settings,
    speedup_text,
    time_words,
    verdict_sentences,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_MAX_NAME_LENGTH = 44
_GRAY = "#555555"
# The layout is fixed, in inches, because an automatic layout would draw the figure twice.
_BARS_WIDTH, _GAP, _CURVES_WIDTH, _FOOTER = 2.3, 4.15, 3.5, 0.72
_COLUMN_ENDS = 0.85, 1.5, 3.3  # right of the bars: the time, the seeds and the speed-up
_LINE_HEIGHT = 1 / 48  # per point of font size


def summary_figure(comparison: ComparisonLike) -> Figure:
    """Plot the verdict, time to target and convergence of each method, with a row per scenario.

    The left plot shows the median time to the first target as sorted bars, with whiskers for the
    range over seeds. Methods that miss the target have a hatched bar as long as their run. The
    right plot shows the metric over wall-clock time (median over seeds). Both emphasize the methods
    that no other method beats. `convergence` also plots the spread of the seeds.

    Parameters
    ----------
    comparison : Comparison
        The result of `asgrad.compare`.

    Returns
    -------
    matplotlib.figure.Figure
        Two axes per scenario: the bars and the curves.
    """
    from asgrad._display.paper_figure import PaperFigure

    methods, rule = {cell.method for cell in comparison.cells}, comparison.rule
    left = 0.3 + 0.085 * max(len(_format_label(method)) for method in methods)
    start = left + _BARS_WIDTH + _GAP
    width, plot_height = start + _CURVES_WIDTH + 0.2, max(0.29 * len(methods), 2.4)
    rankings = [rank_scenario(comparison, scenario)[0] for scenario in comparison.scenarios]
    rows = list(zip(comparison.scenarios, rankings, strict=True))
    headers = [_make_header(comparison, scenario, ranking, width) for scenario, ranking in rows]
    text_height = sum(_text_height(*item) for header in headers for item in header)
    top = height = text_height + (0.5 + plot_height + _FOOTER) * len(rows)
    figure = PaperFigure(figsize=(width, height))
    for (scenario, ranking), header in zip(rows, headers, strict=True):
        top -= 0.15
        for text, font in header:
            figure.text(0.15 / width, top / height, text, va="top", **font)
            top -= _text_height(text, font)
        top -= 0.35 + plot_height
        bar_axes, curve_axes = (
            figure.add_axes((x / width, top / height, extent / width, plot_height / height))
            for x, extent in ((left, _BARS_WIDTH), (start, _CURVES_WIDTH))
        )
        top -= _FOOTER
        bars = sorted(ranking.outcomes.values(), key=lambda o: o.spread(rule.time_metric)[0])
        _draw_bars(bar_axes, bars, ranking, rule)
        _draw_curves(curve_axes, comparison, scenario, bars, ranking)
    return figure


def _format_label(method: str) -> str:
    """Return a method's name for tick labels and legends."""
    return literal_text(method_name(method), _MAX_NAME_LENGTH)


def _make_header(
    comparison: ComparisonLike, scenario: Scenario, ranking: Ranking, width: float
) -> list[tuple[str, dict[str, Any]]]:
    """Return the verdict, its details and the settings with their fonts, wrapped to `width`."""
    headline, *details = verdict_sentences(ranking, _format_label)
    if scenario.name:
        headline = f"{literal_text(capitalize(scenario.label))}: {headline}"
    settings = literal_text(scenario_settings(comparison, scenario), 140)
    texts: list[tuple[str, dict[str, Any]]] = [
        (headline, {"size": 13, "weight": "bold"}),
        (" ".join(details), {"size": 12}),
        (settings + f". {BOLD_NOTE}" * ranking.has_verdict, {"size": 10, "color": _GRAY}),
    ]
    return [
        (textwrap.fill(text, int(112 * width / font["size"])), font) for text, font in texts if text
    ]


def _text_height(text: str, font: dict[str, Any]) -> float:
    return float(_LINE_HEIGHT * font["size"] * (1 + 0.85 * text.count("\n")))


def _draw_bars(axes: Axes, bars: list[Outcome], ranking: Ranking, rule: SelectionRule) -> None:
    """Draw each method's time to target as a horizontal bar, with its numbers to the right."""
    # A seed that misses the target extends the whisker to the end of the run.
    ends = [min(max(bar.times), max(bar.end_times)) for bar in bars]
    n_columns = 3 if has_speedups(ranking) else 2

    def write_row(y: float, cells: list[str], **font: Any) -> None:
        for x, cell in zip(_COLUMN_ENDS[:n_columns], cells, strict=False):
            axes.text(
                1 + x / _BARS_WIDTH,
                y,
                cell,
                size=9,
                ha="right",
                va="center",
                transform=axes.get_yaxis_transform(),
                **font,
            )

    styles = line_styles([bar.method for bar in bars])
    weights = ["bold" if is_bold(ranking, bar.method) else "normal" for bar in bars]
    for y, (bar, end) in enumerate(zip(bars, ends, strict=True)):
        color, (median, low, _) = styles[bar.method]["color"], bar.spread(rule.time_metric)
        if math.isfinite(median):
            axes.barh(y, median, 0.7, color=color)
            if len(bar.times) > 1:
                shade = "#909090" if bar.method == BASELINE else "#222222"  # its bar is black
                axes.plot([low, end], [y, y], "|-", color=shade, linewidth=1)
        elif not (math.isnan(bar.target) or math.isnan(bar.stepsize)):
            axes.barh(y, end, 0.7, fill=False, edgecolor=color, hatch="///", alpha=0.35)
        cells = [median_text(bar, rule.time_metric), reached_text(bar)]
        write_row(y, [*cells, speedup_text(ranking, bar.method)], weight=weights[y])
    write_row(-1, ["time (s)", "reached", "speed-up over sync"], color=_GRAY)
    axes.set_yticks(range(len(bars)), [_format_label(bar.method) for bar in bars])
    for label, weight in zip(axes.get_yticklabels(), weights, strict=True):
        label.set_fontweight(weight)
    seeds = f", median and range over {ranking.n_seeds} seeds" if ranking.n_seeds > 1 else ""
    margin = 0.5 + max(5 - len(bars), 0) / 2  # keeps bars thin if there are few
    axes.set_xlabel(f"{time_words(rule.sustained)} to target (s){seeds}", loc="left")
    axes.set(xlim=(0, 1.03 * max(ends) or 1.0), ylim=(len(bars) - 1 + margin, -margin))
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right"]].set_visible(False)


def _draw_curves(
    axes: Axes,
    comparison: ComparisonLike,
    scenario: Scenario,
    bars: list[Outcome],
    ranking: Ranking,
) -> None:
    """Draw the curves and the first target; beaten built-in methods other than `sync` are faint."""
    rule, metric = comparison.rule, comparison.rule.metric
    styles = line_styles([bar.method for bar in bars])
    values = [scenario.start[metric.name], *scenario.targets[:1]]
    converged = [bar for bar in bars if not math.isnan(bar.stepsize)]
    for bar in converged:
        runs = comparison.runs(scenario.name, bar.method)
        times, curves = common_curves(runs, bar.stepsize, metric.name, "times")
        if not rule.sustained:  # the first crossing counts, so show the best value so far
            curves = metric.sign * np.fmin.accumulate(metric.sign * curves, axis=1)
        median, style = np.median(curves, axis=0), styles[bar.method]
        values += [value for value in median[-1:] if math.isfinite(value)]
        if is_bold(ranking, bar.method):
            style |= {"linewidth": 2.2, "label": _format_label(bar.method)}
        elif bar.method == BASELINE or is_user_defined(bar.method) or not ranking.has_verdict:
            style |= {"linewidth": 1.4, "label": _format_label(bar.method)}
        else:
            style |= {"linewidth": 0.9, "alpha": 0.3, "zorder": 1}
        axes.plot(times, median, **style)
    for target in scenario.targets[:1]:
        label = f"target: {target_text(metric, target)}"
        axes.axhline(target, color=_GRAY, linewidth=1, linestyle=(0, (4, 3)), label=label)
    if metric.sign > 0 and 0 < 5 * min(values) < max(values):
        axes.set_yscale("log")
        if max(values) < 100 * min(values):  # too few powers of ten to label the axis
            axes.yaxis.get_major_locator().set_params(subs=(1, 2, 5))  # type: ignore[call-arg]
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_formatter("")
    ylabel = metric.words if rule.sustained else f"{metric.words}, best so far"
    axes.set(xlabel="simulated wall-clock time (s)", ylabel=ylabel)
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_visible(bool(converged))
    if converged:
        # Curves that reach the target leave this corner empty.
        corner = "upper right" if metric.sign > 0 else "lower right"
        corner = corner if math.isfinite(bars[0].spread(rule.time_metric)[0]) else "best"
        axes.legend(loc=corner, fontsize=8, edgecolor="none", framealpha=0.75)
