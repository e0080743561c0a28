"""What theorems promise for every method, term by term, beside what it achieved."""

from __future__ import annotations

import math
from html import escape
from typing import Any, NamedTuple

import numpy as np

from asgrad._runs.folder import CONFIG, SETTINGS, quoted
from asgrad._utils.registry import command_prefix
from asgrad.engine.replay import Result, Status
from asgrad.errors import AsgradError
from asgrad.experiments import Comparison
from asgrad.report.page.components import (
    Chart,
    Section,
    HtmlTable,
    ChartView,
    plotly_label,
    format_number,
    render_table,
)
from asgrad.report.page.context import ScenarioCurves, ReportContext
from asgrad.theorems import Promise
from asgrad.theory.certify import promised
from asgrad.trace import Trace

_TERMS = {
    "speed": "#0072B2",
    "noise": "#E69F00",
    "heterogeneity": "#009E73",
    "delay": "#D55E00",
    "drift": "#CC79A7",
    "graph": "#56B4E9",
}
_MEASURED = "measured"
_MANY = 3  # problems, whose conditions would fill the page


class _Kept(NamedTuple):
    """A promise, and what became of it."""

    rate: Promise
    measured: float

    @property
    def rank(self) -> tuple[bool, bool, bool, float, float]:
        """By which the best promise is chosen; rates up to constants are for their own stepsize."""
        own = self.rate.own_stepsize  # 0 where no stepsize is short enough
        off = abs(math.log(self.rate.stepsize / own)) if own > 0 else math.inf
        return (*self.rate.rank, off)


def guarantees(subject: ReportContext) -> Section | None:
    """Return bars for the terms of every method's rate, and whether its conditions hold."""
    if isinstance(subject.run, Trace) or not subject.curves:
        return None
    title = "What theory promises"
    charts, tables, everywhere, silent = [], [], list[_Kept](), dict[str, str]()
    told = set[str]()
    for curves in subject.curves:
        found = _kept(subject, curves, silent)
        if found:
            height = 170 + sum(25 + 11 * len(kept.rate.terms) for kept in found.values())
            charts.append(Chart(curves.title, {"": _view(curves, found)}, height))
            tables.append(_conditions(curves, found))
            everywhere += found.values()
            told |= found.keys()
    more = f"The theorems of AsGrad need gradients along the run: {certify_command(subject)}"
    if not charts:
        why = "; ".join(dict.fromkeys(silent.values())) or "every method diverged"
        return Section(title, [f"Nothing was worked out here ({why}). {more}"])
    text = [
        "Theorems bound the mean of ‖∇f(x_t)‖² over the steps by a sum of terms; the longest bar "
        "is what to work at. Measured is the same mean of this run; between evaluations ‖∇f‖ is "
        "taken to change by equal factors. Bars are hatched where a condition fails, so that "
        "nothing is promised.",
    ]
    if isinstance(subject.run, Comparison):
        text.append(
            "Each method is shown at the stepsize, of those tried, for which theory promises most, "
            "or at its best, which is often longer than theorems allow, where nothing is promised."
        )
    if any(kept.rate.theorem.up_to_constants for kept in everywhere):
        text.append(
            "A ~ marks rates that leave constant factors out, so that more may well be measured."
        )
    if silent:
        names = (f"{each}{' on some problems' if each in told else ''}" for each in silent)
        text.append(
            f"No promise for {', '.join(names)}: no theorem is known, or it asks for more than "
            "stands here."
        )
    is_open = " open" if len(tables) < _MANY else ""
    summary = "<summary>Which theorem it is, and whether its conditions hold</summary>"
    html = f"<details{is_open}>{summary}{''.join(tables)}</details>{_constants(subject)}"
    return Section(title, [*text, more], (), charts, html=html)


def _constants(subject: ReportContext) -> str:
    """Return what theorems were told of each problem, and how it was got."""
    tables, header = "", ["constant", "value", "standard error", "how it was got"]
    for curves in subject.curves:
        if curves.grounds is not None:
            found = curves.grounds.difficulty.constants.rows()
            rows = [[f"{symbol} ({name})", *said] for name, symbol, *said in found]
            table = render_table(f"Constants: {curves.title}", HtmlTable(header, rows))
            tables += f"<h3>{escape(curves.title)}</h3>{table}"
    summary = "<summary>The constants of the problem, and how each was got</summary>"
    return f"<details>{summary}{tables}</details>"


def certify_command(subject: ReportContext) -> str:
    """Return what computes the certificate of a run, with all theorems."""
    folder = subject.folder
    if folder is None or not any((folder / name).is_file() for name in (CONFIG, SETTINGS)):
        return "ag.theory.certify(trace, problem, stepsize) in Python."
    return f"{command_prefix()} certify {quoted(folder)}"


def _kept(subject: ReportContext, curves: ScenarioCurves, silent: dict[str, str]) -> dict[str, _Kept]:
    """Return by method the best promise; note in `silent` why there is none."""
    found = {}
    for method, runs in curves.runs.items():
        if curves.grounds is None or math.isnan(curves.grounds.difficulty.constants.smoothness):
            silent[method] = "the problem's constants are not known, or would take long"
            continue
        n_steps = max(min(int(run.steps[-1]) for run in runs), 1)
        known = curves.grounds.difficulty.constants, n_steps, curves.delays[method]
        measured = np.mean([_mean_squares(run) for run in runs], axis=0)
        try:
            tried = [
                _Kept(promised(subject.recipes[method], *known, stepsize)[0], float(mean))
                for stepsize, mean in zip(runs[0].stepsizes.tolist(), measured, strict=True)
                if math.isfinite(mean)
            ]
            if not tried:
                raise AsgradError("the run diverged.")
        except AsgradError as error:
            silent[method] = str(error).rstrip(".")
            continue
        best, chosen = min(tried, key=lambda kept: kept.rank), curves.stepsizes[method]
        if not best.rate.holds:
            best = min(tried, key=lambda kept: abs(kept.rate.stepsize - chosen))
        found[method] = best
    return found


def _mean_squares(run: Result) -> np.ndarray:
    """Return, for every stepsize, the mean of ‖∇f(x_t)‖² over the steps; NaN if it diverged.

    Between evaluations each step has the same factor. By lines the start would count for more steps
    than it lasted, and seem to break what theorems promise.
    """
    with np.errstate(all="ignore"):
        squares = np.square(run.gradient_norm)
        first, last, count = squares[:-1], squares[1:], np.diff(run.steps)[:, None]
        falls = -np.expm1(np.log(last / first) / count)  # one less the factor
        same = np.isnan(falls) | (falls == 0)
        sums = np.where(same, first * count, (first - last) / falls)
        means = sums.sum(axis=0) / run.steps[-1] if run.steps[-1] else squares[0]
    diverged = np.array([status == Status.DIVERGED for status in run.status])
    return np.where(diverged, np.nan, means)


def _view(curves: ScenarioCurves, found: dict[str, _Kept]) -> ChartView:
    """Return a group of bars for every method: its terms, and what was measured."""
    labels = [
        plotly_label(("~ " if kept.rate.theorem.up_to_constants else "") + method, 24)
        for method, kept in found.items()
    ]
    terms = {
        method: {term.name: term.value for term in kept.rate.terms}
        for method, kept in found.items()
    }
    names = [name for name in _TERMS if any(of.get(name, 0.0) > 0 for of in terms.values())]
    shapes = ["" if kept.rate.holds else "/" for kept in found.values()]
    bars = {name: [of.get(name, 0.0) for of in terms.values()] for name in names}
    bars[_MEASURED] = [kept.measured for kept in found.values()]
    data: list[dict[str, Any]] = [
        {
            "type": "bar",
            "orientation": "h",
            "name": name,
            "x": [float(f"{v:.4g}") if v > 0 and math.isfinite(v) else None for v in values],
            "y": labels,
            "marker": {
                "color": _TERMS.get(name, "#000000"),
                "pattern": {
                    "shape": shapes if name in _TERMS else "",
                    "fillmode": "overlay",
                    "fgcolor": "#ffffff",
                    "size": 6,
                },
            },
            "hovertemplate": f"{name}: %{{x}}<extra></extra>",
        }
        for name, values in bars.items()
    ]
    known = [v for values in bars.values() for v in values if v > 0 and math.isfinite(v)] or [1.0]
    # What is a thousand times less than all that decides would only make the rest small.
    tops = [min(kept.measured, max(terms[method].values())) for method, kept in found.items()]
    low = max(min(known), min(tops) / 1e3) or min(known)
    layout = {
        "barmode": "group",
        "xaxis": {
            "title": {"text": "mean of ‖∇f(x_t)‖²"},
            "type": "log",
            "range": [math.log10(low) - 0.5, math.log10(max(known)) + 0.2],
        },
        "yaxis": {"autorange": "reversed", "automargin": True, "showgrid": False},
        "showlegend": True,
        "legend": {"orientation": "h", "y": 1, "yanchor": "bottom", "x": 0, "itemclick": False},
        "hovermode": "closest",
    }
    rows = [
        [
            method,
            format_number(kept.measured),
            format_number(kept.rate.value),
            *(format_number(terms[method][name]) if name in terms[method] else "" for name in names),
        ]
        for method, kept in found.items()
    ]
    header = ["mean of ‖∇f(x_t)‖²", "measured", "promised", *names]
    alt = f"Bars for {len(found)} methods: the terms of what theorems promise. {curves.title}."
    return ChartView(alt, {"data": data, "layout": layout}, HtmlTable(header, rows))


def _conditions(curves: ScenarioCurves, found: dict[str, _Kept]) -> str:
    """Return which theorem speaks of which method, and what it asks of the run."""
    rows = []
    for method, (rate, measured) in found.items():
        times = f"{rate.value / measured:.3g} times" if measured else "—"
        order = ", up to constants" if rate.theorem.up_to_constants else ""
        said = times + order if rate.holds else "nothing is promised"
        for i, each in enumerate(rate.conditions):
            verdict = "holds" if each.holds else "FAILS"
            here = f"{each.left:.3g} ≤ {each.right:.3g}"
            about = ["", "", ""] if i else [said, f"{rate.stepsize:.3g}", rate.theorem.source]
            rows.append([method, verdict, here, each.formula, *about])
    header = ["method", "condition", "here", "asked", "promised / measured", "stepsize", "by"]
    table = render_table(f"Conditions: {curves.title}", HtmlTable(header, rows))
    return f"<h3>{escape(curves.title)}</h3>{table}"
