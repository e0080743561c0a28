"""Conversion of the cells in a row of a table of times to durations."""

from __future__ import annotations

import math
from collections.abc import Sequence
from decimal import Decimal

from asgrad._utils.tables.cells import is_missing_number
from asgrad._utils.tables.csv_file import CsvFile
from asgrad._utils.tables.durations import DATE_ORDERS, UNITS, parse_seconds, parse_timestamp
from asgrad.errors import AsgradError, short_repr
from asgrad.times.parquet_table import ParquetFile
from asgrad.times.table_columns import Layout

_MAX_UNIX_SECONDS = 10**11  # the year 5138; larger timestamps count milliseconds or less
SPREADSHEET_DAYS = 40_179, 54_789  # the years 2010 to 2049, in days since 1900
_SECOND = UNITS["s"]


class JobParser:
    """Parses the durations, or the start and end, in the rows of one table.

    Parameters
    ----------
    file : CsvFile or ParquetFile
        The table.
    layout : Layout
        Its columns.
    units : sequence of Decimal or None
        The unit of each column in seconds, if it is known.
    date_order : str
        A key of `DATE_ORDERS`, or "" until a duration depends on it.
    """

    def __init__(
        self,
        file: CsvFile | ParquetFile,
        layout: Layout,
        units: Sequence[Decimal | None],
        date_order: str,
    ):
        self._file = file
        self._layout = layout
        self._titles = [file.header[index] for index in layout.values]
        self._units = units
        self._is_interval = len(units) == 2 and not layout.is_wide
        self._may_be_days = self._is_interval and not units[0]
        self._first_start = ""
        self.date_order = date_order

    def parse(self, line: int, cells: list[str]) -> list[float]:
        """Return the seconds of the jobs in a row, with NaN for a missing time."""
        if not self._is_interval:
            return [self._parse_duration(line, cell, column) for column, cell in enumerate(cells)]
        if any(map(is_missing_number, cells)):
            return [math.nan]
        return [self._parse_interval(line, cells)]

    @property
    def serial_date(self) -> str:
        """The first start if all so far may count days, as spreadsheets store dates; else ""."""
        return self._first_start if self._may_be_days else ""

    def _parse_duration(self, line: int, cell: str, column: int) -> float:
        """Parse a duration >= 0, which may be infinite."""
        if is_missing_number(cell):
            return math.nan
        seconds = parse_seconds(cell, self._units[column] or _SECOND)
        if seconds is None or seconds < 0:
            hint = ""
            if self._layout.is_wide:
                hint = " If it has one row per job, name the columns with worker=...,seconds=..."
            raise AsgradError(
                f"FromTable: {self._file.locate(line)}: {self._titles[column]} must be a number "
                f">= 0, got {short_repr(cell)}.{hint}"
            )
        return float(seconds)

    def _parse_interval(self, line: int, cells: list[str]) -> float:
        """Return the seconds between a job's start and end."""
        location = f"FromTable: {self._file.locate(line)}"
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
            raise AsgradError(
                f"{location}: {' and '.join(self._titles)} must be numbers, or dates with a time "
                f"of day, with start <= end, got {short_repr(cells[0])} and {short_repr(cells[1])}."
            )
        if len({end - start for start, end in intervals.values()}) > 1:
            self.date_order = self._find_date_order()
            if not self.date_order:
                raise AsgradError(
                    f"{location}: {short_repr(cells[0])} may begin with the day or the month. "
                    "Write the dates as 2026-03-04."
                )
        start, end = intervals.get(self.date_order) or next(iter(intervals.values()))
        if start > _MAX_UNIX_SECONDS and not self._units[0]:
            raise AsgradError(
                f"{location}: {self._titles[0]} is too large for a time in seconds, got "
                f"{short_repr(cells[0])}. Give the unit, as in unit=ms."
            )
        self._may_be_days &= SPREADSHEET_DAYS[0] <= start < SPREADSHEET_DAYS[1]
        self._may_be_days &= end - start < 1 and ":" not in cells[0]
        self._first_start = self._first_start or cells[0]
        return float(end - start)

    def _find_date_order(self) -> str:
        """Return the only order under which some date in the table is valid; "" if none tells."""
        rows = self._file.rows() if isinstance(self._file, CsvFile) else ()
        for _, row, _ in rows:
            for cell in (row[index] for index in self._layout.values if index < len(row)):
                valid = [o for o in DATE_ORDERS if parse_timestamp(cell, _SECOND, o) is not None]
                if len(valid) == 1:
                    return valid[0]
        return ""
