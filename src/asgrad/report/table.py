"""The table of a comparison, for a terminal and for a notebook."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from html import escape
from typing import Any

from asgrad._utils.console import new_table, print_untruncated
from asgrad.experiments.advice.candidates import BASELINE

_LEAST_MISSED = (
    "gradients", "τ_avg", "wasted", "τ_max", "test loss", "steps", "loss", "accuracy",
)  # fmt: skip
_NAME = 10  # letters of a method that a line has at least
_START = "(start)"
_LIST = re.compile(r"((?:[\d.e+-]+/){6})(?:[\d.e+-]+/){8,}(?=[\d.e+-]+/[\d.e+-]+)")
"""Numbers that stand in a recipe: the edges of a graph, for instance."""


def print_comparison(console: Any, comparison: Any, *, verbose: bool = False) -> None:
    """Print a table for every panel, best method first, and how its numbers came about.

    Parameters
    ----------
    console : rich.console.Console
        A narrow one gets fewer columns.
    comparison : Comparison
    """
    lines = comparison.lines
    hidden: list[str] = []
    for panel in comparison.panels:
        mine = [line for line in lines if line.panel == panel.name]
        # What is measured decides the order and the choice: it is never left out.
        kept = comparison.rule.judged.symbol
        optional = [column for column in _LEAST_MISSED if column != kept]
        rows = table_rows(comparison, panel, mine)
        while _width(console, rows, hidden) > console.width and optional:
            hidden.append(optional.pop(0))
        # Names may go on in the next line, but not vanish: the sentences below say when.
        names = [[row[0][:_NAME], *row[1:]] for row in rows]
        others = [title for title in rows[0][1:] if title != kept and title not in hidden]
        while _width(console, names, hidden) > console.width and others:
            hidden.append(others.pop())
        table = _rich(rows, hidden)
        if panel.name:
            print_text(console, panel.title, "bold")
        print_untruncated(table, console)
        for note in table_remarks(comparison, panel, mine):
            print_text(console, note)
        if panel is not comparison.panels[-1]:
            console.print()
    notes = [*comparison.notes, "τ counts gradients applied and those still in flight at the end."]
    if hidden:
        notes.append(f"Not shown in this width: {', '.join(dict.fromkeys(hidden))}.")
    for note in notes:
        print_text(console, note, "dim")


def print_text(console: Any, text: str, style: str | None = None) -> None:
    """Print a text as it is: names of methods and of files may look like markup."""
    console.print(abbreviate(text), style=style, highlight=False, markup=False, emoji=False)


def abbreviate(text: str) -> str:
    """Return a text whose long lists of numbers lack their middle."""
    return _LIST.sub(r"\1…/", text)


def table_text(comparison: Any) -> str:
    """Return the tables as plain text."""
    return render_text(print_comparison, comparison)


def render_text(show: Callable[[Any, Any], None], found: Any) -> str:
    """Return what `show` prints of something on a wide console."""
    from io import StringIO

    from rich.console import Console

    text = StringIO()
    show(Console(file=text, width=160), found)
    return text.getvalue().rstrip()


def table_html(comparison: Any) -> str:
    """Return the tables as HTML, for notebooks."""
    parts = []
    for panel in comparison.panels:
        mine = [line for line in comparison.lines if line.panel == panel.name]
        header, *rows = table_rows(comparison, panel, mine)
        caption = f"<caption>{escape(panel.name or panel.problem)}</caption>"
        head = "".join(f"<th>{escape(cell)}</th>" for cell in header)
        body = "".join(
            f"<tr>{''.join(f'<td>{escape(cell)}</td>' for cell in row)}</tr>" for row in rows
        )
        parts.append(
            f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
            + html_paragraphs(table_remarks(comparison, panel, mine))
        )
    return "".join(parts) + html_paragraphs(comparison.notes)


def html_paragraphs(texts: Iterable[str]) -> str:
    """Return texts as HTML, as `print_text` has them."""
    return "".join(f"<p>{escape(abbreviate(text))}</p>" for text in texts)


def _width(console: Any, rows: list[list[str]], hidden: list[str]) -> int:
    """Return how wide a table is without some columns."""
    from rich.measure import measure_renderables

    wide = console.options.update(width=1000)
    return int(measure_renderables(console, wide, [_rich(rows, hidden)]).maximum)


def _rich(rows: list[list[str]], hidden: list[str]) -> Any:
    """Return a table without some columns."""
    from rich.text import Text

    shown = [i for i, title in enumerate(rows[0]) if title not in hidden]
    table = new_table(*(rows[0][i] for i in shown))
    for row in rows[1:]:
        table.add_row(*(Text(row[i]) for i in shown), style="dim" if row[0] == _START else None)
    return table


def table_rows(comparison: Any, panel: Any, lines: list[Any]) -> list[list[str]]:
    """Return the header and the rows of a panel's table; the start stands where it belongs."""
    rule, measure = comparison.rule, comparison.rule.judged
    unit = panel.smoothness if panel.in_units else 1.0
    shown = [m for m in comparison.measures if not math.isnan(panel.start[m.name])]
    header = ["method", "stepsize·L" if panel.in_units else "stepsize", "steps"]
    header += [_reach(measure, target) for target in panel.targets]
    header += [m.symbol for m in shown] + ["gradients", "wasted", "τ_avg", "τ_max"]
    start = [_START, "", "0", *("" for _ in panel.targets)]
    start += [m.text(panel.start[m.name]) for m in shown] + ["0", "", "", ""]
    names = [abbreviate(line.method) for line in lines]
    if len({*names}) < len({line.method for line in lines}):  # graphs that begin and end alike
        names = [line.method for line in lines]
    rows = []
    for name, line in zip(names, lines, strict=True):
        stepsize = f"{line.stepsize * unit:.3g}{'*' if line.edge and line.helps else ''}"
        rows.append(
            [
                name,
                "diverged" if math.isnan(line.stepsize) else stepsize,
                f"{line.n_steps:.0f}",
                *(_spread(*times) for times in line.times_to_target),
                *(m.text(getattr(line, m.name)) for m in shown),
                f"{line.n_computed:.0f}",
                f"{line.wasted:.0%}",
                f"{line.tau_avg:.1f}",
                f"{line.tau_max:.0f}",
            ]
        )
    worse = [
        not measure.sign * getattr(line, measure.name) < measure.sign * panel.start[measure.name]
        for line in lines
    ]
    # Sorted by time the rows need not be sorted by the measure: then the start stands last.
    place = worse.index(True) if True in worse and not rule.by_time else len(rows)
    return [header, *rows[:place], start, *rows[place:]]


def table_remarks(comparison: Any, panel: Any, lines: list[Any]) -> list[str]:
    """Return what a reader of a panel's table has to know: who is first, and what went wrong."""
    found = []
    if panel.targets:
        reach = _reach(comparison.rule.judged, panel.targets[0]).removeprefix("time to ")
        times = {line.method: line.times_to_target[0][0] for line in lines}
        soonest = min(times.values(), default=math.inf)
        if math.isfinite(soonest):
            first = [method for method, time in times.items() if time == soonest]
            said = f"First at {reach}: {', '.join(first)}, after {format_seconds(soonest, ' s')}"
            base = times.get(BASELINE, math.nan)
            if BASELINE not in first and not math.isnan(base):
                late = f"after {format_seconds(base, ' s')}" if math.isfinite(base) else "never"
                said += f"; {BASELINE} {late}"
            found.append(f"{said}.")
    edges = {edge: [line.method for line in lines if line.edge == edge and line.helps]
             for edge in ("smallest", "largest")}  # fmt: skip
    tried = [f"{edge} stepsize tried ({', '.join(m)})" for edge, m in edges.items() if m]
    if tried:
        found.append(f"* {'; '.join(tried)}: one beyond it may do better.")
    settled = [line for line in lines if not math.isnan(line.stepsize)]
    stuck = [line for line in settled if not line.helps and line.n_steps]
    if stuck:
        measure = comparison.rule.judged
        ends = [measure.sign * getattr(line, measure.name) for line in stuck]
        better = "hardly" if min(ends) < measure.sign * panel.start[measure.name] else "no"
        found.append(
            f"No stepsize helps: {', '.join(line.method for line in stuck)}; at best "
            f"{measure.symbol} ends {better} better than it began."
        )
    idle = [line.method for line in settled if not line.n_steps]
    if idle:
        found.append(f"No step was taken within the horizon: {', '.join(idle)}.")
    diverged = [line.method for line in lines if math.isnan(line.stepsize)]
    if diverged:
        found.append(f"Diverged at every stepsize: {', '.join(diverged)}.")
    return found


def _reach(measure: Any, target: float) -> str:
    """Return the title of the column of a target."""
    sign = "≥" if measure.sign < 0 else "≤"
    text = f"{target:.3g}" if measure.name != "accuracy" else f"{target:.1%}"
    return f"time to {measure.symbol}{sign}{text}"


def _spread(median: float, least: float, most: float) -> str:
    """Return a time as text, with its range over the seeds; a dash for never."""
    if median == least == most:
        return format_seconds(median, " s")
    return f"{format_seconds(median, ' s')} ({format_range(least, most)})"


def format_range(least: float, most: float) -> str:
    """Return how long the seeds took, from the fastest to the slowest, which may never end."""
    return f"{format_seconds(least)}–{format_seconds(most)}" if math.isfinite(most) else f"from {format_seconds(least)}"


def format_seconds(value: float, unit: str = "") -> str:
    """Return a time as text to three digits or whole seconds, a dash for never."""
    if not math.isfinite(value):
        return "—"
    return f"{value:.0f}{unit}" if value >= 100 else f"{value:.3g}{unit}"
