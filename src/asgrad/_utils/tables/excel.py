"""Conversion of the sheets of an Excel workbook to CSV text, with openpyxl."""

from __future__ import annotations

import csv
import re
import warnings
import zipfile
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing, suppress
from datetime import timedelta
from io import StringIO
from pathlib import Path
from typing import Any, NamedTuple

from asgrad._utils.system import check_memory
from asgrad._utils.tables.cells import is_number
from asgrad._utils.text_io import MAX_LINES, MAX_TEXT_BYTES, READ_ERRORS, ZIP_MAGIC
from asgrad.errors import AsgradError, describe_error

_MEMORY_PER_BYTE = 4  # of the XML, whose markup is larger than the cells
_MERGED = re.compile(rb"""mergeCell\s+ref=["']([A-Z]+\d+:[A-Z]+\d+)["']\s*/?>""")


class _Range(NamedTuple):
    """The first and last columns and rows of merged cells, from 1."""

    left: int
    top: int
    right: int
    bottom: int


def is_workbook(path: Path) -> bool:
    """Return True if a file is an Excel workbook (.xlsx), whatever its name."""
    with suppress(*READ_ERRORS), open(path, "rb") as file:
        return file.read(4) == ZIP_MAGIC and "xl/workbook.xml" in zipfile.ZipFile(file).namelist()
    return False


def read_sheets(caller: str, path: Path) -> dict[str, str]:
    """Return each visible sheet that has content as comma-separated text, by its title.

    Formulas yield the values that the spreadsheet program saved with them. A merged cell has its
    value in all the cells that it covers.
    """
    try:
        import openpyxl
    except ImportError as error:
        raise AsgradError(
            f'{caller}: reading {path} needs openpyxl: pip install "openpyxl>=3.1.5", '
            "or save the sheet as CSV."
        ) from error
    with zipfile.ZipFile(path) as archive:
        size = sum(member.file_size for member in archive.infolist())
    if size > MAX_TEXT_BYTES:
        raise AsgradError(
            f"{caller}: {path} exceeds the limit of {MAX_TEXT_BYTES:,} bytes after decompression. "
            "Save the sheet as CSV."
        )
    check_memory(caller, f"reading {path}", _MEMORY_PER_BYTE * size)
    try:
        with (
            warnings.catch_warnings(action="ignore"),  # about styles and extensions
            open(path, "rb") as file,
            closing(openpyxl.load_workbook(file, read_only=True, data_only=True)) as book,
        ):
            merged = _find_merged(path)
            texts = {
                sheet.title: _to_csv(sheet, merged.get(sheet.title, []))
                for sheet in book.worksheets
                if sheet.sheet_state == "visible"
            }
    except Exception as error:  # openpyxl passes on the errors of its ZIP and XML parsers
        raise AsgradError(
            f"{caller}: {path} is not a readable Excel file: {describe_error(error)}"
        ) from error
    return {title: text for title, text in texts.items() if text.strip()}


def name_column(index: int) -> str:
    """Return the letters of the column with `index`, from 0."""
    from openpyxl.utils import get_column_letter

    return str(get_column_letter(index + 1))


def _find_merged(path: Path) -> dict[str, list[_Range]]:
    """Return the merged ranges of each sheet, which openpyxl's streaming reader leaves out."""
    from openpyxl.reader.workbook import WorkbookParser
    from openpyxl.utils import range_boundaries

    with zipfile.ZipFile(path) as archive:
        parser = WorkbookParser(archive, "xl/workbook.xml", keep_links=False)
        parser.parse()
        return {
            sheet.name: [
                _Range(*range_boundaries(cells.decode()))
                for cells in _MERGED.findall(archive.read(part.target))
            ]
            for sheet, part in parser.find_sheets()
            if part.target in archive.namelist()
        }


def _to_csv(sheet: Any, merged: list[_Range]) -> str:
    """Return the rows of a sheet as CSV text, without their trailing empty cells."""
    sheet.reset_dimensions()  # some programs store a wrong size, which would cut off rows
    text = StringIO()
    writer = csv.writer(text, lineterminator="\n")
    starting = defaultdict[int, list[_Range]](list)
    for area in merged:
        starting[area.top].append(area)
    values: dict[_Range, str] = {}  # of the ranges that cover the current row
    # A wide range above the first number is one name. Ranges below it keep to its first column.
    named_spans = set[tuple[int, int]]()
    has_numbers = False
    for number, row in enumerate(sheet.iter_rows(values_only=True), 1):
        if number > MAX_LINES + 1 or text.tell() > MAX_TEXT_BYTES:
            raise ValueError(f"the sheet {sheet.title!r} is too large.")
        cells = _get_cells(row)
        values = {area: value for area, value in values.items() if area.bottom >= number}
        has_numbers = has_numbers or any(map(is_number, cells))
        for area in starting.get(number, ()):
            values[area] = "".join(cells[area.left - 1 : area.left])
            if not has_numbers:
                named_spans.add((area.left, area.right))
        # A range that has its rows to itself is a title or a note, and stays one cell.
        n_starting = sum(bool(values[area]) for area in starting.get(number, ()))
        if sum(map(bool, cells)) > min(1, n_starting):
            for area, value in values.items():
                if value:
                    right = area.left if (area.left, area.right) in named_spans else area.right
                    cells += [""] * (right - len(cells))
                    cells[area.left - 1 : right] = [value] * (right - area.left + 1)
        writer.writerow(cells)
    return text.getvalue()


def _get_cells(row: Sequence[object]) -> list[str]:
    """Return a row as text, up to its last value.

    A formatted empty cell may extend a row to 16,384 columns, which must not be visited in Python.
    """
    row = tuple(row)
    end = min(len(row), 16)
    while row[end:] != (None,) * (len(row) - end):
        end = min(len(row), 4 * end)
    cells = [_to_text(value) for value in row[:end]]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _to_text(value: object) -> str:
    """Return the value of a cell as text. A duration is written in seconds, with its unit."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds()} s"
    return "" if value is None else str(value)
