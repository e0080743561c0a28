"""Tables of verdicts, with the paper's value and ours in separate columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from asgrad.papers.verdict import Measurement, Verdict

MEASUREMENT_COLUMNS = ("claim", "verdict", *Measurement._fields)
"""Columns of measurements.csv."""


def measurement_rows(verdicts: Iterable[Verdict]) -> list[tuple[str, ...]]:
    """Return one row per measurement of `verdicts`, with the columns `MEASUREMENT_COLUMNS`."""
    return [
        (verdict.claim, verdict.status, *measurement)
        for verdict in verdicts
        for measurement in verdict.measurements or [Measurement("", "", "", verdict.measured)]
    ]


def make_tables(rows: Iterable[Sequence[str]]) -> list[list[list[str]]]:
    """Arrange measurements as tables with one row per quantity and one column per scenario.

    Parameters
    ----------
    rows : iterable of sequence of str
        Measurements, as returned by `measurement_rows` or read from measurements.csv.

    Returns
    -------
    list
        One table per distinct set of scenarios. A table is a list of rows of strings; the first
        row is the header. A claim and its verdict appear only in the claim's first row.
    """
    quantities: dict[tuple[str, str, str, str], dict[str, str]] = {}
    for claim, status, quantity, case, paper, ours in rows:
        quantities.setdefault((claim, status, quantity, paper), {})[case] = ours
    tables: dict[tuple[str, ...], list[list[str]]] = {}
    last_claims: dict[tuple[str, ...], str] = {}
    for (claim, status, quantity, paper), values in quantities.items():
        cases = tuple(values)
        columns = [f"Ours: {case}" if case else "Ours" for case in cases]
        table = tables.setdefault(cases, [["Claim", "Verdict", "Quantity", "Paper", *columns]])
        heading = ["", ""] if last_claims.get(cases) == claim else [claim, status]
        last_claims[cases] = claim
        table.append([*heading, quantity, paper or "—", *values.values()])
    return list(tables.values())
