"""Removal of a data table's rows of totals, means and other statistics."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
import pyarrow as pa

from asgrad._utils.tables import cells
from asgrad._utils.tables._doubts import Doubts
from asgrad._utils.tables.names import list_names
from asgrad._utils.tables.summaries import Labels, find_summaries
from asgrad.errors import AsgradError, pluralize
from asgrad.problems.datasets.table_io import RawTable


def remove_summaries(
    raw: RawTable, stored: list[int] | None, doubtful_rows: str | None
) -> RawTable:
    """Return a table without the rows that summarize other rows.

    `stored` lists the rows that a stored run removed, if there is such a run.
    """
    n_rows = len(raw.columns[0]) if raw.columns else 0
    rows = stored or []
    if stored is None and n_rows > 1:
        rows, guesses = _choose_rows(raw, Doubts("data", doubtful_rows))
        raw = raw._replace(guesses=(*raw.guesses, *guesses))
    raw = raw._replace(decisions=(raw.decisions or {}) | {"summaries": rows})
    if not rows:
        return raw
    kept = np.delete(np.arange(n_rows), rows)
    columns = [column.take(kept) for column in raw.columns]
    return raw._replace(columns=columns, lines=None if raw.lines is None else raw.lines[kept])


def _choose_rows(raw: RawTable, doubts: Doubts) -> tuple[list[int], list[str]]:
    """Return the rows to remove, and the warnings for the user."""

    def locate(row: int) -> str:
        return f"row {row}" if raw.lines is None else f"line {raw.lines[row]}"

    proven, doubtful = find_summaries(*_split_columns(raw))
    if raw.lines is None:  # data frames and Parquet files rarely hold summaries
        doubtful = {row: doubt._replace(is_likely=False) for row, doubt in doubtful.items()}
    rows = sorted([*proven, *doubts.select_summaries(doubtful, locate)])
    if not proven:
        return rows, doubts.guesses
    count = pluralize(len(proven), "row")
    guess = f"skipped {count} of totals or statistics, from {locate(min(proven))}"
    if words := list(dict.fromkeys(filter(None, proven.values()))):
        guess += f": {list_names(words, 8)}"
    return rows, [guess, *doubts.guesses]


def _split_columns(raw: RawTable) -> tuple[list[np.ndarray], list[Labels]]:
    """Return a table's numbers and its text. A numeric column may hold both, such as "Total"."""
    numbers: list[np.ndarray] = []
    labels: list[Labels] = []
    for column in raw.columns:
        if (values := _cast_numbers(column, raw.separator)) is not None:
            numbers.append(values)
            continue
        try:
            encoded = column.dictionary_encode()
            texts = encoded.dictionary.cast(pa.large_string()).fill_null("").to_pylist()
        except (pa.ArrowException, UnicodeError):  # the column parser reports it
            continue
        codes = encoded.indices.cast(pa.int64()).fill_null(len(texts)).to_numpy()
        distinct = ["" if cells.is_missing_number(text) else text for text in [*texts, ""]]
        values = _parse_numbers(distinct, codes, "," if raw.separator == ";" else ".")
        if values is not None:
            numbers.append(values[codes])
            distinct = [c if np.isnan(x) else "" for c, x in zip(distinct, values, strict=True)]
        labels.append(Labels(distinct, codes, is_text=values is None))
    return numbers, labels


def _cast_numbers(column: pa.Array, separator: str) -> np.ndarray | None:
    """Return a column as float64 if it holds only plain numbers, as a fast path."""
    is_numeric = pa.types.is_integer(column.type) or pa.types.is_floating(column.type)
    if is_numeric or (column.type == pa.string() and separator != ";"):  # there, 1.250 may be 1250
        with suppress(pa.ArrowException):
            return np.asarray(column.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False))
    return None


def _parse_numbers(distinct: list[str], codes: np.ndarray, mark: str) -> np.ndarray | None:
    """Return the distinct cells as numbers if the column begins mostly with numbers, else None."""
    first = [distinct[code] for code in codes[:1000] if distinct[code]][:20]
    if first and 2 * sum(map(cells.is_number, first)) < len(first):
        return None
    if (numbers := cells.parse_plain_numbers(distinct, has_point=mark == ".")) is not None:
        return numbers
    plain = [cells.remove_footnote_mark(cell) for cell in distinct]
    with suppress(AsgradError):  # the column parser reports it
        if parsed := cells.parse_numbers(plain, lambda _: mark, min_ratio=0):
            return parsed[0]
    return None
