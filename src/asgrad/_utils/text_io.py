"""Tolerant reading of users' text and CSV files: compression, encodings and number formats."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import lzma
import os
import re
import unicodedata
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from io import StringIO
from itertools import islice
from pathlib import Path
from typing import Any

from asgrad._utils.system import check_memory
from asgrad.errors import AsgradError, short_repr, unknown_name_error

MAX_TEXT_BYTES = 250_000_000
"""Maximum size of a table or edge list after decompression."""
MAX_LINES = 10_000_000
MAX_LINE_BYTES = 1_000_000

Row = tuple[str, str, list[str]]
"""A CSV row: its file and line for messages, its worker name, and its numeric cells."""

_DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
_CHUNK_BYTES = 1 << 16  # less than MAX_LINE_BYTES, so a line that is too long spans chunks
_MEMORY_PER_BYTE = 8  # the bytes, the string, a StringIO of 4 bytes per character and the numbers
_JSON = re.compile(r'\s*(\{\s*["}]|\[\s*[\[{"\]]|\[\s*[\d.]+\s*,)')
_NUMBER_AND_UNIT = re.compile(r"([\d.,\s]*\d)(\s?[^\W\d_]+)")
_SEPARATORS = ",;\t"
_HEADER_SEARCH_LINES = 50
"""Number of lines searched for the header row; exported files may have titles above it."""
AMBIGUOUS_NUMBER = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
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
        If the file is unreadable, binary or JSON, or exceeds a limit.
    """
    try:
        with open_decompressed(os.path.expanduser(path)) as file:
            content = _read_within_limits(caller, path, file)
    except AsgradError:
        raise
    except (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError) as error:
        reason = getattr(error, "strerror", None) or short_repr(str(error))[1:-1]
        raise AsgradError(f"{caller}: {path} cannot be read: {reason}.") from error
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("latin-1")
    if "\0" in text:
        raise AsgradError(f"{caller}: {path} is not a text file; save it as CSV.")
    if _JSON.match(text):
        raise AsgradError(f"{caller}: {path} is JSON, which is not supported; save it as CSV.")
    return text


def _read_within_limits(caller: str, path: str | Path, file: Any) -> bytearray:
    """Return the content of a binary file; raise as soon as it exceeds a limit."""
    content, n_lines, line_start, next_check = bytearray(), 0, 0, 1 << 22
    while chunk := file.read(_CHUNK_BYTES):
        offset = len(content)
        content += chunk
        # Count a CRLF once, also if it spans two chunks.
        n_lines += chunk.count(b"\n") + chunk.count(b"\r")
        n_lines -= content.count(b"\r\n", max(offset - 1, 0))
        ends = chunk.replace(b"\r", b"\n")
        line_end = offset + ends.find(b"\n") if b"\n" in ends else len(content)
        for count, limit, unit in (
            (len(content), MAX_TEXT_BYTES, "bytes after decompression"),
            (n_lines, MAX_LINES, "lines"),
            (line_end - line_start, MAX_LINE_BYTES, "bytes in a line"),
        ):
            if count > limit:
                kind = "is JSON and " if _JSON.match(content[:100].decode("latin-1")) else ""
                raise AsgradError(
                    f"{caller}: {path} {kind}exceeds the limit of {limit:,} {unit}. Use a smaller "
                    "text file with one record per line."
                )
        if line_end < len(content):
            line_start = offset + ends.rfind(b"\n") + 1
        if len(content) > next_check:
            check_memory(caller, f"reading {path}", _MEMORY_PER_BYTE * len(content))
            next_check += 1 << 22
    return content


class CsvFile:
    """A CSV file whose separator is a comma, semicolon or tab.

    Blank rows and lines above the header are skipped.

    Parameters
    ----------
    caller : str
        The name that begins error messages.
    path : path
        The file.
    score : callable
        Rates the cells of a row as a header: 2 if it has all required columns, 1 if it has some,
        otherwise 0.
    """

    def __init__(self, caller: str, path: str | Path, score: Callable[[list[str]], int]):
        self._caller, self._path, self._text = caller, path, read_text(caller, path)
        self.separator, self._top, self.header = _find_header(self._text, score)
        if not any(self.header):
            reason = "has no header row" if self._text.strip() else "is empty"
            raise AsgradError(f"{caller}: {path} {reason}.")

    def rows(self, label: int | None, values: Sequence[int]) -> Iterator[Row]:
        """Yield the location (file and line), the worker name and the numeric cells of each row.

        `label` is the index of the worker column, and `values` are the indices of the numeric ones.
        Numeric cells are returned as strings, with decimal commas converted to points.

        Raises
        ------
        AsgradError
            If a row has too many cells or a number is ambiguous.
        """
        decimals = _DecimalFormat(self._caller, self.separator)
        for location, row in self.records():
            yield (
                location,
                "" if label is None else normalize_worker_name(row[label].strip()),
                [decimals.with_point(location, row[index].strip()) for index in values],
            )
        decimals.check()

    def records(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the location (file and line) and the cells of each row, padded to the header."""
        caller, path, header = self._caller, self._path, self.header
        n_named = max(position for position, name in enumerate(header, 1) if name)
        lines = _csv_reader(self._text, self.separator, strict=True)
        try:
            for row in islice(lines, self._top, None):
                if not "".join(row).strip():
                    continue
                location = f"{path}, line {lines.line_num}"
                if len(row) > len(header) or "".join(row[n_named:]).strip():
                    raise AsgradError(
                        f"{caller}: {location}: there must be {n_named} columns, got {len(row)}; a "
                        "decimal comma needs quotes around its number, or semicolons between "
                        "columns."
                    )
                yield location, row + [""] * (len(header) - len(row))
        except csv.Error as error:
            raise AsgradError(f"{caller}: {path}, line {lines.line_num}: {error}.") from error

    def count_lines(self) -> int:
        """Return the number of line ends, which bounds the number of rows below the header."""
        return max(self._text.count("\n"), self._text.count("\r"))


def read_csv(caller: str, path: str | Path, worker: str, numbers: Sequence[str]) -> Iterator[Row]:
    """Return the rows of a `CsvFile` with the column `worker` and the numeric columns `numbers`."""
    wanted = {name.casefold() for name in (worker, *numbers)}

    def score(header: list[str]) -> int:
        present = wanted.intersection(name.casefold() for name in header)
        return bool(present) + (present == wanted)

    file = CsvFile(caller, path, score)
    label, *values = (column_index(path, name, file.header) for name in (worker, *numbers))
    return file.rows(label, values)


class _DecimalFormat:
    """Detects whether a CSV file writes decimals with a point or a comma.

    A number such as 1,250 is ambiguous, but a later number may resolve it.
    """

    def __init__(self, caller: str, separator: str):
        self._caller = caller
        self._first: dict[str, tuple[str, str]] = {}  # first location and cell of each mark
        self._confirmed = {"."} if separator == "," else set[str]()

    def with_point(self, location: str, cell: str) -> str:
        """Return a cell with a decimal point and without thousands separators."""
        if not cell[-1:].isdecimal():  # a number with a unit, or text such as "n.a."
            match = _NUMBER_AND_UNIT.fullmatch(cell)
            return self.with_point(location, match[1]) + match[2] if match else cell
        if ":" in cell:  # a time of day, whose fraction is never ambiguous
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
        if mark and mark not in self._confirmed and not AMBIGUOUS_NUMBER.fullmatch(cell):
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
    worker = re.sub(r"\x1b\[[\d;]*m", "", worker)  # color codes in a copied log
    number = re.fullmatch(r"(\d{1,18})(?:[.,]0+)?", worker)
    return str(int(number[1])) if number else worker


def name_key(name: str) -> str:
    """Return a key that is equal for names that differ in letter case, spacing or Unicode form."""
    folded = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold())
    visible = "".join(char for char in folded if unicodedata.category(char) != "Cf")
    return normalize_worker_name(" ".join(visible.split()))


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


def _find_header(text: str, score: Callable[[list[str]], int]) -> tuple[str, int, list[str]]:
    """Return the separator, row number and cells of the row that most resembles a header."""
    best, best_rank = (",", 0, [""]), (0, 0, 0)
    top = text[: 2 * MAX_LINE_BYTES]
    for separator in _SEPARATORS:
        rows = islice(_csv_reader(top, separator), _HEADER_SEARCH_LINES)
        with suppress(csv.Error):  # a cell is too long, as it may be with the wrong separator
            for number, row in enumerate(rows, 1):
                names = [cell.strip() for cell in row]
                clean = [name for name in names if set(_SEPARATORS).isdisjoint(name)]
                n_words = sum(name[:1].isalpha() for name in clean) if len(names) > 1 else 0
                rank = score(names), n_words, len(clean)
                if rank[0] == 2:
                    return separator, number, names
                if any(names) and rank > best_rank:
                    best, best_rank = (separator, number, names), rank
    return best


def _csv_reader(text: str, separator: str, *, strict: bool = False) -> Any:
    """Return a CSV reader for a string."""
    file = StringIO(text, newline="")
    return csv.reader(file, delimiter=separator, skipinitialspace=True, strict=strict)
