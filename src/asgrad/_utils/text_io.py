"""Tolerant reading of users' text and CSV files: compression, encodings and number formats."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import lzma
import os
import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from io import StringIO
from itertools import islice
from pathlib import Path
from typing import Any

from asgrad.errors import AsgradError, short_repr, unknown_name_error

_DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
_SEPARATORS = ",;\t"
_HEADER_SEARCH_LINES = 50
"""Number of lines searched for the header row; exported files may have titles above it."""
_AMBIGUOUS_NUMBER = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
_WITH_THOUSANDS = re.compile(r"^([+-]?\d{1,3}(?:([.,\s])\d{3})+)((?!\2)[.,]\d+)$")
"""Matches numbers with thousands separators: 1,250.5 or 1.250,5."""


def open_decompressed(path: str | Path) -> Any:
    """Open a file in binary mode, decompressing gzip, bzip2 or xz and recoding UTF-16 to UTF-8."""
    with open(path, "rb") as file:
        start = file.read(6)
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Excel, PowerShell
        return codecs.EncodedFile(open(path, "rb"), "utf-8", "utf-16")
    openers = (opener for magic, opener in _DECOMPRESSORS.items() if start.startswith(magic))
    return next(openers, open)(path, "rb")


def read_text(caller: str, path: str | Path) -> str:
    """Return the text of a file in UTF-8 or UTF-16, falling back to Latin-1.

    The fallback covers Windows code pages. A wrong guess affects only names, and keeps them
    distinct.

    Raises
    ------
    AsgradError
        If the file is unreadable or binary.
    """
    try:
        with open_decompressed(os.path.expanduser(path)) as file:
            content: bytes = file.read()
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
        reason = getattr(error, "strerror", None) or short_repr(str(error))[1:-1]
        raise AsgradError(f"{caller}: {path} cannot be read: {reason}.") from error
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("latin-1")
    if "\0" in text:
        raise AsgradError(f"{caller}: {path} is not a text file; save it as CSV.")
    return text


def read_csv(
    caller: str, path: str | Path, worker: str, numbers: Sequence[str]
) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the location, worker name and numeric cells of each row of a CSV file.

    The separator may be a comma, semicolon or tab. Blank rows and lines above the header are
    skipped.
    Numeric cells are returned as strings, with decimal commas converted to points.

    Parameters
    ----------
    caller : str
        The name that begins error messages.
    path : path
        The file.
    worker : str
        The name of the column that identifies the worker.
    numbers : sequence of str
        The names of the numeric columns.

    Raises
    ------
    AsgradError
        If a column is missing, a row has too many cells, or a number is ambiguous.
    """
    text, columns = read_text(caller, path), [worker, *numbers]
    separator, top, header = _find_header(text, columns)
    if not any(header):
        raise AsgradError(f"{caller}: {path} is empty.")
    indices = [column_index(path, name, header) for name in columns]
    n_named = max(position for position, name in enumerate(header, 1) if name)
    decimals = _DecimalFormat(caller, separator)
    lines = _csv_reader(text, separator, strict=True)
    try:
        for row in islice(lines, top, None):
            if not "".join(row).strip():
                continue
            location = f"{path}, line {lines.line_num}"
            if len(row) > len(header) or "".join(row[n_named:]).strip():
                raise AsgradError(
                    f"{caller}: {location}: there must be {n_named} columns, got {len(row)}; "
                    "a decimal comma needs quotes around its number, or semicolons between columns."
                )
            name, *cells = (row[index].strip() if index < len(row) else "" for index in indices)
            yield (
                location,
                normalize_worker_name(name),
                [decimals.with_point(location, cell) for cell in cells],
            )
    except csv.Error as error:
        raise AsgradError(f"{caller}: {path}, line {lines.line_num}: {error}.") from error
    decimals.check()


class _DecimalFormat:
    """Detects a file's decimal mark. An ambiguous 1,250 may be resolved by a later number."""

    def __init__(self, caller: str, separator: str):
        self._caller = caller
        self._first: dict[str, tuple[str, str]] = {}  # first location and cell of each mark
        self._confirmed = {"."} if separator == "," else set[str]()

    def with_point(self, location: str, cell: str) -> str:
        """Return a cell with a decimal point and without thousands separators."""
        if not cell[-1:].isdecimal():  # not a number, e.g. "n.a."
            return cell
        if not cell.isascii() or "," in cell or " " in cell:
            cell = _WITH_THOUSANDS.sub(
                lambda match: match[1].replace(match[2], "") + match[3], cell
            )
        mark = "," if "," in cell else "." if "." in cell else ""
        if mark and mark not in self._first:
            self._first[mark] = location, cell
            if len(self._first) > 1:
                (_, before), (_, now) = self._first.values()
                raise AsgradError(
                    f"{self._caller}: {location}: all numbers must use the same decimal mark, got "
                    f"{now!r} after {before!r}."
                )
        if mark and mark not in self._confirmed and not _AMBIGUOUS_NUMBER.fullmatch(cell):
            self._confirmed.add(mark)
        return cell.replace(",", ".") if cell.count(",") == 1 else cell

    def check(self) -> None:
        """Raise if the file leaves it open whether 1,250 means 1250 or 1.25."""
        for mark in self._first.keys() - self._confirmed:
            location, cell = self._first[mark]
            raise AsgradError(
                f"{self._caller}: {location}: {cell!r} is ambiguous; write "
                f"{cell.replace(mark, '')} or {cell}0."
            )


@lru_cache(10_000)
def normalize_worker_name(worker: str) -> str:
    """Return a worker's name in canonical form; a spreadsheet may write 1 as 01 or 1.0."""
    number = re.fullmatch(r"(\d{1,18})(?:[.,]0+)?", worker)
    return str(int(number[1])) if number else worker


def column_index(path: str | Path, name: str, header: Sequence[str]) -> int:
    """Return the index of a column; an exact match takes precedence over one that ignores case."""
    matches = [index for index, title in enumerate(header) if title == name] or [
        index for index, title in enumerate(header) if title.casefold() == name.casefold()
    ]
    if not matches:
        raise unknown_name_error(f"column of {path}", name, filter(None, header))
    if len(matches) > 1:
        raise AsgradError(
            f"{path}: column {name!r} appears {len(matches)} times; column names must be unique."
        )
    return matches[0]


def _find_header(text: str, columns: Sequence[str]) -> tuple[str, int, list[str]]:
    """Return the separator, line number and cells of the row that best matches `columns`."""
    wanted = {name.casefold() for name in columns}
    best, best_score = (",", 0, [""]), (0, 0)
    for separator in _SEPARATORS:
        for number, row in enumerate(islice(_csv_reader(text, separator), _HEADER_SEARCH_LINES), 1):
            names = [cell.strip() for cell in row]
            n_clean = sum(set(_SEPARATORS).isdisjoint(name) for name in names)
            score = len(wanted & {name.casefold() for name in names}), n_clean
            if score[0] == len(wanted):
                return separator, number, names
            if any(names) and score > best_score:
                best, best_score = (separator, number, names), score
    return best


def _csv_reader(text: str, separator: str, *, strict: bool = False) -> Any:
    """Return a CSV reader for a string."""
    file = StringIO(text, newline="")
    return csv.reader(file, delimiter=separator, skipinitialspace=True, strict=strict)
