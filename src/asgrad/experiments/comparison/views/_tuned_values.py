"""The columns of a table that show the values which tuning chose."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from asgrad._display.labels import round_parameters
from asgrad.experiments.comparison.findings._client_names import CLIENT_RATE
from asgrad.experiments.comparison.findings.records import MethodSummary

RATE, SERVER_RATE = "learning rate", "server rate"
_CLIENT_RATE, _MOMENTUM, _PARAMETERS = "client rate", "momentum", "parameters"


def tabulate_tuned(summaries: Sequence[MethodSummary]) -> dict[str, list[str]]:
    """Return the cells of `summaries` by column title, without the columns that none has."""
    rows = list(map(_split_parameters, summaries))
    columns = {
        title: [", ".join(row.get(title, "—")) for row in rows]
        for title in (_CLIENT_RATE, _MOMENTUM, _PARAMETERS)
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
    for text in filter(None, texts):
        name, _, value = text.partition("=")
        if name == CLIENT_RATE:
            cells[_CLIENT_RATE] = [value]
        elif match := re.fullmatch("(?:(.+)[ _.])?momentum", name):
            form = f" ({match[1]})" if match[1] and value not in ("0", "0.0") else ""
            cells.setdefault(_MOMENTUM, []).append(value + form)
        else:
            cells.setdefault(_PARAMETERS, []).append(text)
    if summary.parameter_edge and summary.helps:  # the record does not say which one is at an edge
        for title in cells.keys() - {_MOMENTUM} or cells:
            cells[title][-1] += "*"
    return cells
