"""Texts and tables that users have saved, as people, spreadsheets and Windows write them."""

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

_PACKED: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
_SEPARATORS = ",;\t"
_TOP = 50
"""Lines in which the names of the columns are looked for; exports write titles above them."""
_IN_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
_WITH_THOUSANDS = re.compile(r"^([+-]?\d{1,3}(?:([.,\s])\d{3})+)((?!\2)[.,]\d+)$")
"""1,250.5 or 1.250,5"""


def open_decompressed(path: str | Path) -> Any:
    """Open a file to read its bytes, unpacked by gzip, bzip2 or xz, and UTF-16 as UTF-8."""
    with open(path, "rb") as file:
        start = file.read(6)
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Excel, PowerShell
        return codecs.EncodedFile(open(path, "rb"), "utf-8", "utf-16")
    known = (opener for mark, opener in _PACKED.items() if start.startswith(mark))
    return next(known, open)(path, "rb")


def read_text(owner: str, path: str | Path) -> str:
    """Return a text in UTF-8 or UTF-16, or else in a code of Windows.

    Which one that is matters to names only, and leaves different ones different.

    Raises
    ------
    AsgradError
        If the file cannot be read or holds no text.
    """
    try:
        with open_decompressed(os.path.expanduser(path)) as file:
            content: bytes = file.read()
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
        reason = getattr(error, "strerror", None) or short_repr(str(error))[1:-1]
        raise AsgradError(f"{owner}: {path} cannot be read: {reason}.") from error
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("latin-1")
    if "\0" in text:
        raise AsgradError(f"{owner}: {path} holds no text; save it as CSV.")
    return text


def read_csv(
    owner: str, path: str | Path, worker: str, numbers: Sequence[str]
) -> Iterator[tuple[str, str, list[str]]]:
    """Yield of every row its place, its worker, and its numbers as texts with decimal points.

    Columns lie between commas, semicolons or tabs, and decimals may have a comma. Rows without
    content do not count, nor does what stands above the names of the columns.

    Raises
    ------
    AsgradError
        If a column is not there, a row has too many, or a number may mean two.
    """
    text, columns = read_text(owner, path), [worker, *numbers]
    separator, top, header = _header(text, columns)
    if not any(header):
        raise AsgradError(f"{owner}: {path} is empty.")
    places = [column_index(path, name, header) for name in columns]
    n_named = max(place for place, name in enumerate(header, 1) if name)
    decimals = _Decimals(owner, separator)
    lines = _lines(text, separator, strict=True)
    try:
        for row in islice(lines, top, None):
            if not "".join(row).strip():
                continue
            place = f"{path}, line {lines.line_num}"
            if len(row) > len(header) or "".join(row[n_named:]).strip():
                raise AsgradError(
                    f"{owner}: {place}: there must be {n_named} columns, got {len(row)}; a decimal "
                    "comma needs quotes around its number, or semicolons between columns."
                )
            name, *cells = (row[at].strip() if at < len(row) else "" for at in places)
            yield place, normalize_worker_name(name), [decimals.with_point(place, cell) for cell in cells]
    except csv.Error as error:
        raise AsgradError(f"{owner}: {path}, line {lines.line_num}: {error}.") from error
    decimals.check()


class _Decimals:
    """How a file writes decimals, 1.5 or 1,5; of 1,250 another number may say so later."""

    def __init__(self, owner: str, separator: str):
        self._owner = owner
        self._first: dict[str, tuple[str, str]] = {}  # place and number, by the mark in it
        self._sure = {"."} if separator == "," else set[str]()

    def with_point(self, place: str, cell: str) -> str:
        """Return a number with a decimal point and nothing between its thousands."""
        if not cell[-1:].isdecimal():  # no number, such as n.a.
            return cell
        if not cell.isascii() or "," in cell or " " in cell:
            cell = _WITH_THOUSANDS.sub(
                lambda found: found[1].replace(found[2], "") + found[3], cell
            )
        mark = "," if "," in cell else "." if "." in cell else ""
        if mark and mark not in self._first:
            self._first[mark] = place, cell
            if len(self._first) > 1:
                (_, before), (_, now) = self._first.values()
                raise AsgradError(
                    f"{self._owner}: {place}: decimals must be written in one way, got {now!r} "
                    f"after {before!r}."
                )
        if mark and mark not in self._sure and not _IN_THOUSANDS.fullmatch(cell):
            self._sure.add(mark)
        return cell.replace(",", ".") if cell.count(",") == 1 else cell

    def check(self) -> None:
        """Refuse a file that does not say whether 1,250 is more than a thousand."""
        for mark in self._first.keys() - self._sure:
            place, cell = self._first[mark]
            raise AsgradError(
                f"{self._owner}: {place}: {cell!r} may be {cell.replace(mark, '')} or {cell}0; "
                "write which."
            )


@lru_cache(10_000)
def normalize_worker_name(worker: str) -> str:
    """Return a worker's name; a spreadsheet may write the number 1 as 01 or 1.0."""
    number = re.fullmatch(r"(\d{1,18})(?:[.,]0+)?", worker)
    return str(int(number[1])) if number else worker


def column_index(path: str | Path, name: str, header: Sequence[str]) -> int:
    """Return the place of a column, which may have its name in another letter case."""
    found = [place for place, each in enumerate(header) if each == name] or [
        place for place, each in enumerate(header) if each.casefold() == name.casefold()
    ]
    if not found:
        raise unknown_name_error(f"column of {path}", name, filter(None, header))
    if len(found) > 1:
        raise AsgradError(
            f"{path}: column {name!r} is there {len(found)} times; rename the others."
        )
    return found[0]


def _header(text: str, columns: Sequence[str]) -> tuple[str, int, list[str]]:
    """Return separator, number of lines up to it, and names of the row that has most columns."""
    wanted = {name.casefold() for name in columns}
    best, most = (",", 0, [""]), (0, 0)
    for separator in _SEPARATORS:
        for number, row in enumerate(islice(_lines(text, separator), _TOP), 1):
            names = [cell.strip() for cell in row]
            whole = sum(set(_SEPARATORS).isdisjoint(name) for name in names)
            found = len(wanted & {name.casefold() for name in names}), whole
            if found[0] == len(wanted):
                return separator, number, names
            if any(names) and found > most:
                best, most = (separator, number, names), found
    return best


def _lines(text: str, separator: str, *, strict: bool = False) -> Any:
    """Return what reads a CSV text row by row."""
    file = StringIO(text, newline="")
    return csv.reader(file, delimiter=separator, skipinitialspace=True, strict=strict)
