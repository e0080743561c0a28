"""The table of an advice, for a terminal and for a notebook."""

from __future__ import annotations

import math
from html import escape
from typing import Any

from asgrad._utils.console import new_table, print_untruncated
from asgrad.report.table import render_text, abbreviate, html_paragraphs, print_text, format_seconds, format_range

_SHOWN = 10  # recipes, the fastest first
_HEADER = ("method", "stepsize", "time", "range", "seeds", "theory", "idle", "wasted")


def print_advice(console: Any, advice: Any) -> None:
    """Print what is recommended, why, how all recipes did, and what that rests on."""
    from rich.text import Text

    print_text(console, _headline(advice), "bold")
    for reason in advice.reasons:
        print_text(console, reason)
    console.print()
    table = new_table(*_HEADER)
    for row, is_best in _rows(advice):
        table.add_row(*map(Text, row), style="bold" if is_best else None)
    print_untruncated(table, console)
    console.print()
    for note in _notes(advice):
        print_text(console, note, "dim")


def advice_text(advice: Any) -> str:
    """Return all of it as plain text."""
    return render_text(print_advice, advice)


def advice_html(advice: Any) -> str:
    """Return all of it as HTML, for notebooks."""
    head = "".join(f"<th>{escape(title)}</th>" for title in _HEADER)
    body = ""
    for row, is_best in _rows(advice):
        kind = "th" if is_best else "td"
        body += f"<tr>{''.join(f'<{kind}>{escape(cell)}</{kind}>' for cell in row)}</tr>"
    headline = f"<p><b>{escape(abbreviate(_headline(advice)))}</b></p>"
    table = f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"
    return headline + html_paragraphs(advice.reasons) + table + html_paragraphs(_notes(advice))


def _headline(advice: Any) -> str:
    """Return what is recommended."""
    best = advice.best
    return (
        f"{best.recipe} with stepsize {best.stepsize:.3g}: {_goal(advice)} after about "
        f"{format_seconds(best.time, ' s')}."
    )


def _goal(advice: Any) -> str:
    """Return the target as a text."""
    return f"{advice.judged.symbol} ≤ {advice.target:.3g}"


def _rows(advice: Any) -> list[tuple[list[str], bool]]:
    """Return the rows of the fastest recipes, the best and the baseline among them."""
    found = []
    for place, choice in enumerate(advice.ranking):
        if place >= _SHOWN and choice not in (advice.best, advice.baseline):
            continue
        reached = math.isfinite(choice.time)
        row = [
            abbreviate(choice.recipe),
            f"{choice.stepsize:.3g}" if reached else "",
            format_seconds(choice.time, " s"),
            format_range(choice.least, choice.most) if reached else "",
            str(choice.n_seeds),
            format_seconds(choice.predicted, " s"),
            f"{choice.idle:.0%}",
            f"{choice.wasted:.0%}",
        ]
        found.append((row, choice == advice.best))
    return found


def _notes(advice: Any) -> list[str]:
    """Return what the numbers mean and rest on."""
    found = [*advice.assumptions]
    if math.isfinite(advice.limit):
        found.append(
            f"Limit: {format_seconds(advice.limit, ' s')} if no gradient were stale and nobody waited; "
            f"{advice.best.recipe} takes {advice.best.time / advice.limit:.2g} times as long."
        )
    if math.isfinite(advice.gain):
        found.append(
            "By theory, up to a constant factor, asynchrony is at most "
            f"{advice.gain:.2g} times as fast as the best m-sync where all hold the same data."
        )
    found.append(
        f"time: seconds of the workers to {_goal(advice)} at the best stepsize, median and range "
        "over the seeds, — where it took longer than was tried; seeds: fewer for what was slow in "
        "a first heat; theory: what theorems promise; idle: workers computing nothing; wasted: "
        "gradients that no step uses."
    )
    hidden = len(advice.ranking) - len(_rows(advice))
    if hidden:
        found.append(f"{hidden} slower recipes are not shown; in Python `ranking` has all.")
    return found
