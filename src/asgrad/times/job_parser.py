"""Conversion of the cells of a table of times to durations."""

from __future__ import annotations

import math
from collections.abc import Sequence
from decimal import Decimal

import numpy as np

from asgrad._utils.tables.cells import is_missing_number
from asgrad._utils.tables.durations import DATE_ORDERS, UNITS, parse_seconds, parse_timestamp
from asgrad._utils.tables.grid import Grid
from asgrad.errors import short_repr
from asgrad.times.table_columns import Layout

_MAX_UNIX_SECONDS = 10**11  # the year 5138; larger timestamps count milliseconds or less
SPREADSHEET_DAYS = 40_179, 54_789  # the years 2010 to 2049, in days since 1900
_SECOND = UNITS["s"]


class JobParser:
    """Parses the durations, or the starts and ends, in a table.

    Parameters
    ----------
    grid : Grid
        The table.
    layout : Layout
        Its columns.
    columns : sequence of (list of str, numpy.ndarray)
        For each column of times, its distinct cells, and each job's index into them.
    units : sequence of Decimal or None
        The unit of each column in seconds, if it is known.
    date_order : str
        A key of `DATE_ORDERS`, or "" until a duration depends on it.

    Attributes
    ----------
    may_be_days : bool
        Whether the starts and ends may count days, as spreadsheets store dates.
    """

    def __init__(
        self,
        grid: Grid,
        layout: Layout,
        columns: Sequence[tuple[list[str], np.ndarray]],
        units: Sequence[Decimal | None],
        date_order: str,
    ):
        self._grid, self._is_wide, self._columns, self._units = grid, layout.is_wide, columns, units
        self._titles = [grid.header[index] for index in layout.values]
        self._is_interval = len(units) == 2 and not layout.is_wide
        self.may_be_days = self._is_interval and not units[0]
        self.date_order = date_order

    def parse(self, rows: np.ndarray) -> np.ndarray:
        """Return the seconds of the jobs in `rows`: one column, or one per worker; NaN if none."""
        if not self._is_interval:
            return np.column_stack(
                [self._parse_durations(rows, i) for i in range(len(self._units))]
            )
        starts, ends = (np.array(texts, object)[codes] for texts, codes in self._columns)
        jobs = zip(rows, zip(starts, ends, strict=True), strict=True)
        seconds = np.array([self._parse_interval(row, cells) for row, cells in jobs])
        self.may_be_days &= not np.isnan(seconds).all()
        return seconds[:, None]

    def _parse_durations(self, rows: np.ndarray, column: int) -> np.ndarray:
        """Parse a column of durations >= 0, which may be infinite."""
        (texts, codes), unit = self._columns[column], self._units[column] or _SECOND
        parsed = (math.nan if is_missing_number(c) else parse_seconds(c, unit) for c in texts)
        seconds = np.array([-1 if value is None else float(value) for value in parsed])[codes]
        if (is_invalid := seconds < 0).any():
            job = is_invalid.argmax()
            hint = ". If it has one row per job, name the columns with worker= and seconds="
            self._grid.fail(
                f"{self._titles[column]} must be a number >= 0, got "
                f"{short_repr(texts[codes[job]])}{hint * self._is_wide}",
                rows[job],
            )
        return np.asarray(seconds)

    def _parse_interval(self, row: int, cells: Sequence[str]) -> float:
        """Return the seconds between a job's start and end."""
        if any(map(is_missing_number, cells)):
            return math.nan
        intervals = {}
        for order in [self.date_order] if self.date_order else DATE_ORDERS:
            start, end = (
                parse_timestamp(cell, unit or _SECOND, order)
                for cell, unit in zip(cells, self._units, strict=True)
            )
            if start is not None and end is not None and start.is_finite() and start <= end:
                intervals[order] = start, end
            if ":" not in cells[0]:
                break
        if not intervals:
            self._grid.fail(
                f"{' and '.join(self._titles)} must be numbers, or dates with a time of day, with "
                f"start <= end, got {short_repr(cells[0])} and {short_repr(cells[1])}",
                row,
            )
        if len({end - start for start, end in intervals.values()}) > 1:
            self.date_order = self._find_date_order()
            if not self.date_order:
                text = "may begin with the day or the month. Write the dates as 2026-03-04"
                self._grid.fail(f"{short_repr(cells[0])} {text}", row)
        start, end = intervals.get(self.date_order) or next(iter(intervals.values()))
        if start > _MAX_UNIX_SECONDS and not self._units[0]:
            self._grid.fail(
                f"{self._titles[0]} is too large for a time in seconds, got "
                f"{short_repr(cells[0])}. Give the unit, as in unit=ms",
                row,
            )
        self.may_be_days &= SPREADSHEET_DAYS[0] <= start < SPREADSHEET_DAYS[1]
        self.may_be_days &= end - start < 1 and ":" not in cells[0]
        return float(end - start)

    def _find_date_order(self) -> str:
        """Return the only order under which some date in the table is valid; "" if none tells."""
        for cell in (cell for texts, _ in self._columns for cell in texts):
            valid = [o for o in DATE_ORDERS if parse_timestamp(cell, _SECOND, o) is not None]
            if len(valid) == 1:
                return valid[0]
        return ""
