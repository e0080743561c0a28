"""The columns of a table that show the values which tuning chose."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from asgrad._base.specs import parse_value
from asgrad._display.labels import round_parameters
from asgrad.experiments.comparison.findings.client_names import CLIENT_RATE
from asgrad.experiments.comparison.findings.records import MethodSummary
from asgrad.methods.recipes.round_length import STEPS

RATE, SERVER_RATE = "learning rate", "server rate"
STEPS_TITLE = "steps"
_CLIENT_RATE, _MOMENTUM, _PARAMETERS = "client rate", "momentum", "parameters"
_ROUNDING = 0.005  # the relative error of three digits


def tabulate_tuned(summaries: Sequence[MethodSummary]) -> dict[str, list[str]]:
    """Return the cells of `summaries` by column title, without the columns that none has."""
    rows = list(map(_split_parameters, summaries))
    columns = {
        title: [", ".join(row.get(title, "—")) for row in rows]
        for title in (_CLIENT_RATE, _MOMENTUM, STEPS_TITLE, _PARAMETERS)
        if any(title in row for row in rows)
    }
    rates = [
        "—" if math.isnan(s.stepsize) else f"{s.stepsize:.3g}{'*' * bool(s.edge and s.helps)}"
        for s in summaries
    ]
    return {SERVER_RATE if _CLIENT_RATE in columns else RATE: rates, **columns}


def _split_parameters(summary: MethodSummary) -> dict[str, list[str]]:
    """Return a method's tuned parameters by column title. A momentum is followed by its form."""
    cells: dict[str, list[str]] = {}
    texts = round_parameters(summary.shown_parameter or summary.parameter).split(",")
    for name, _, value in (text.partition("=") for text in texts if text):
        match = re.fullmatch("(?:(.+)[ _.])?momentum", name)
        number = parse_value(value)
        if name == STEPS and isinstance(number, tuple):
            value, number = f"{max(number)} to {min(number)}", max(number)
        if summary.edge_value is None:  # mark all candidates; a momentum is rarely at an edge
            is_edge = not (match and texts[1:])
        else:
            is_edge = isinstance(number, int | float) and math.isclose(
                number, summary.edge_value, rel_tol=_ROUNDING
            )
        mark = "*" * bool(is_edge and summary.parameter_edge and summary.helps)
        if name == CLIENT_RATE:
            cells[_CLIENT_RATE] = [value + mark]
        elif name == STEPS:
            cells[STEPS_TITLE] = [value + mark]
        elif match:
            value = value.removesuffix(".0")
            form = f" ({match[1]})" if match[1] and value != "0" else ""
            cells.setdefault(_MOMENTUM, []).append(value + mark + form)
        else:
            cells.setdefault(_PARAMETERS, []).append(f"{name}={value}{mark}")
    return cells
