"""Reading of the sheets of an Excel workbook as rows of text, with python-calamine."""

from __future__ import annotations

import re
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime, timedelta
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from asgrad._base.system import check_memory
from asgrad._base.tables.cells import AMBIGUOUS_NUMBER, is_number
from asgrad._base.text_io import MAX_TEXT_BYTES, ZIP_MAGIC
from asgrad.errors import AsgradError, describe_error

FORMULA = "=(no saved value)"
"""The text of a formula whose result the workbook does not hold."""

_MEMORY_PER_BYTE = 4  # of the XML, whose markup is larger than the cells
_CELL = re.compile(rb'c\s(?:[^<>]*\s)?r=["\']([A-Z]+)(\d+)["\'][^<>/]*>(?!</)')
_SHARED = re.compile(rb't="s"[^<>]*><v>(\d+)')
_UNSAVED = re.compile(
    rb'<c r="([A-Z]+)(\d+)"(?![^<>]*t="str")[^<>]*><f[^<]*</f>(?:<v ?/>|<v></v>)?</c>'
)


def is_workbook(path: Path) -> bool:
    """Return True if a file is an Excel workbook (.xlsx), whatever its name."""
    with suppress(OSError, ValueError, RuntimeError, zipfile.BadZipFile), open(path, "rb") as file:
        return file.read(4) == ZIP_MAGIC and "xl/workbook.xml" in zipfile.ZipFile(file).namelist()
    return False


def read_sheets(
    caller: str, path: Path, check_size: Callable[[int, int], None], formula: str
) -> tuple[dict[str, list[list[str]]], set[str]]:
    """Return the rows of each visible sheet, and the numbers that have three decimals.

    `check_size` receives a sheet's numbers of rows and columns before it is read. A formula without
    a saved value becomes the text `formula`.
    """
    try:
        from python_calamine import CalamineWorkbook, SheetVisibleEnum
    except ImportError as error:
        raise AsgradError(
            f'{caller}: reading {path} needs python-calamine: pip install "python-calamine>=0.12", '
            "or save the sheet as CSV."
        ) from error
    sheets, exact = {}, set()

    def to_text(value: Any) -> str:
        if isinstance(value, float):
            text = str(int(value)) if value.is_integer() and abs(value) < 1e16 else repr(value)
            if AMBIGUOUS_NUMBER.fullmatch(text):
                exact.add(text)
            return text
        if isinstance(value, timedelta):
            return f"{value.total_seconds()} s"
        if type(value) is date:
            return str(datetime.fromordinal(value.toordinal()))
        # An error such as #N/A has that attribute.
        return str(getattr(value, "value", value)).replace("\0", "")

    try:
        with open(path, "rb") as file, zipfile.ZipFile(file) as archive:
            _check_bytes(caller, path, sum(member.file_size for member in archive.infolist()))
            parts, sizes = _find_parts(archive)
            file.seek(0)
            book = CalamineWorkbook.from_filelike(file)
            for info in book.sheets_metadata:
                if info.visible != SheetVisibleEnum.Visible:
                    continue
                # The library allocates the whole rectangle of cells, and copies shared strings.
                xml = archive.read(parts[info.name])
                letters, numbers = zip((b"A", b"0"), *_CELL.findall(xml), strict=True)
                check_size(max(map(int, set(numbers))), max(map(_to_index, set(letters))) + 1)
                _check_bytes(caller, path, sum(sizes[int(i)] for i in _SHARED.findall(xml)))
                sheet = book.get_sheet_by_name(info.name, load_merged_cells=True)
                values = sheet.to_python(skip_empty_area=False, preserve_errors=True)
                rows = [["" if value == "" else to_text(value) for value in row] for row in values]
                for letter, number in _UNSAVED.findall(xml) if b"</f>" in xml else ():
                    rows += [[] for _ in range(int(number) - len(rows))]
                    _write(rows[int(number) - 1], _to_index(letter), [formula])
                _fill_merged(rows, sheet.merged_cell_ranges or ())
                sheets[info.name] = rows
    except AsgradError:
        raise
    except Exception as error:  # the ZIP and XML parsers have their own errors
        raise AsgradError(
            f"{caller}: {path} is not a readable Excel file: {describe_error(error)}"
        ) from error
    return sheets, exact


def _check_bytes(caller: str, path: Path, size: int) -> None:
    """Raise if a workbook expands to too many bytes."""
    if size > MAX_TEXT_BYTES:
        raise AsgradError(
            f"{caller}: {path} exceeds the limit of {MAX_TEXT_BYTES:,} bytes after decompression. "
            "Save the sheet as CSV."
        )
    check_memory(caller, f"reading {path}", _MEMORY_PER_BYTE * size)


def _find_parts(archive: zipfile.ZipFile) -> tuple[dict[str, str], list[int]]:
    """Return the file of each sheet, and the length of each shared string."""
    links = ElementTree.fromstring(archive.read("xl/_rels/workbook.xml.rels"))
    files = {n.get("Id"): "xl/" + re.sub("^/?xl/", "", n.get("Target", "")) for n in links}
    sheets = ElementTree.fromstring(archive.read("xl/workbook.xml")).iterfind(".//{*}sheet")
    parts = {s.attrib["name"]: files[v] for s in sheets for k, v in s.items() if k.endswith("}id")}
    strings = (archive.read(n) for n in archive.namelist() if n.lower() == "xl/sharedstrings.xml")
    return parts, list(map(len, re.split(rb"<(?:\w+:)?si\b", next(strings, b""))[1:]))


def _to_index(letters: bytes) -> int:
    """Return the index from 0 of a column such as AB."""
    return sum((code - 64) * 26**place for place, code in enumerate(reversed(letters))) - 1


def _write(row: list[str], first: int, texts: list[str]) -> None:
    """Put `texts` into a row, from the column `first`."""
    row += [""] * (first - len(row))
    row[first : first + len(texts)] = texts


def _fill_merged(rows: list[list[str]], ranges: Iterable[Any]) -> None:
    """Give each merged cell the value of its range, unless that is a title or one wide column."""
    starting = defaultdict[int, list[tuple[int, int, int]]](list)
    for (top, left), (bottom, right) in ranges:
        starting[top].append((left, right, bottom))
    values: dict[tuple[int, int, int], str] = {}  # of the ranges that cover the current row
    named_spans, has_numbers = set(), False
    for number, row in enumerate(rows if starting else ()):
        has_numbers = has_numbers or any(map(is_number, row))
        new = {area: "".join(row[area[0] : area[0] + 1]) for area in starting.get(number, ())}
        named_spans |= {area[:2] for area in new if not has_numbers}
        values = {area: text for area, text in (values | new).items() if text and area[2] >= number}
        if sum(map(bool, row)) > any(new.values()):  # a title has its rows to itself
            for (left, right, _), text in values.items():
                n_columns = 1 if (left, right) in named_spans else min(right + 1, len(row)) - left
                _write(row, left, [text] * n_columns)
