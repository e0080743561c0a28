"""Verdicts on the claims of a paper, and the measurements that support them."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

_MAX_PRINTED = 1e6  # larger ratios are dominated by rounding errors


class Measurement(NamedTuple):
    """One measured value, paired with the paper's value.

    Attributes
    ----------
    quantity : str
        Name of the measured quantity.
    case : str
        Scenario in which it was measured; empty if there is only one.
    paper : str
        Value that the paper reports or predicts; empty if none is known.
    ours : str
        Measured value, formatted for display.
    """

    quantity: str
    case: str
    paper: str
    ours: str


MEASUREMENT_COLUMNS = ("claim", "verdict", *Measurement._fields)
"""Columns of measurements.csv."""


@dataclass(frozen=True)
class Verdict:
    """Result of checking one claim against a run.

    Attributes
    ----------
    claim : str
        The statement that is checked.
    measured : str
        Summary of all measurements in one line.
    rule : str
        Criterion that the measurements must meet.
    by_step, by_time : bool, optional
        Whether the criterion is met at equal step counts and at equal time. None if the claim does
        not concern that axis or the run is inconclusive.
    measurements : tuple of Measurement
        The individual values.
    partial : bool
        Whether the effect appears at all, even if it is smaller than claimed or limited to some
        scenarios.
    """

    claim: str
    measured: str
    rule: str
    by_step: bool | None = None
    by_time: bool | None = None
    measurements: tuple[Measurement, ...] = ()
    partial: bool = False

    @property
    def status(self) -> str:
        """The verdict that is printed and saved.

        One of "reproduced", "partly reproduced", "not reproduced in our setting" and
        "inconclusive".
        """
        results = {self.by_step, self.by_time} - {None}
        if not results:
            return "inconclusive"
        if results == {True}:
            return "reproduced"
        if True in results or self.partial:
            return "partly reproduced"
        return "not reproduced in our setting"

    @property
    def outcome(self) -> str:
        """Whether the criterion is met, by axis.

        One of "holds", "does not hold", "holds by step but not by time", "holds by time but not by
        step" and "cannot be judged". Use `status` for display.
        """
        results = {self.by_step, self.by_time} - {None}
        if len(results) == 2:
            return f"holds by {'step but not by time' if self.by_step else 'time but not by step'}"
        if not results:
            return "cannot be judged"
        return "holds" if results == {True} else "does not hold"


def make_verdict(
    claim: str,
    measurements: Iterable[Measurement],
    rule: str,
    by_step: bool | None = None,
    by_time: bool | None = None,
    *,
    partial: bool = False,
) -> Verdict:
    """Return a `Verdict` whose one-line summary is built from `measurements`.

    See `Verdict` for the parameters.
    """
    measurements = tuple(measurements)
    values: dict[str, list[str]] = {}
    for item in measurements:
        text = f"{item.ours} ({item.case})" if item.case else item.ours
        values.setdefault(item.quantity, []).append(text)
    summary = "; ".join(f"{quantity}: {', '.join(texts)}" for quantity, texts in values.items())
    return Verdict(claim, summary, rule, by_step, by_time, measurements, partial)


def make_measurements(
    quantity: str, values: float | str | Mapping[str, float | str], paper: str = ""
) -> list[Measurement]:
    """Return the measurements of one quantity.

    Parameters
    ----------
    quantity : str
        Name of the quantity.
    values : float, str or mapping
        One value, or one value per scenario name. Strings are used as they are.
    paper : str
        The paper's value, if known.
    """
    by_case = values if isinstance(values, Mapping) else {"": values}
    return [Measurement(quantity, case, paper, _format(value)) for case, value in by_case.items()]


def all_hold(results: Collection[bool | None]) -> bool | None:
    """Return whether all checks passed; None if that depends on inconclusive (None) ones."""
    return False if False in results else None if None in results else True


def any_holds(results: Collection[bool | None]) -> bool | None:
    """Return whether any check passed; None if that depends on inconclusive (None) ones."""
    return True if True in results else None if None in results else False


def _format(value: float | str) -> str:
    """Return a value with three significant digits, or as an integer from 1000 on."""
    if isinstance(value, str):
        return value
    if not math.isfinite(value):
        return "n/a" if math.isnan(value) else "∞"
    if value >= _MAX_PRINTED:
        return "> 10⁶"
    return f"{value:.0f}" if value >= 1e3 else f"{value:.3g}"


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
