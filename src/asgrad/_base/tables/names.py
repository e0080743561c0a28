"""Matching of the names of columns, workers and categories across spellings."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path

from asgrad.errors import AsgradError, short_repr, unknown_name_error

MAX_LISTED = 30
_MIN_ID_SPAN = 10  # per worker; such scattered integers are IDs of nodes, not a numbering with gaps


@lru_cache(10_000)
def normalize_worker_name(worker: str) -> str:
    """Return a worker's name in canonical form; a spreadsheet may write 1 as 01 or 1.0."""
    worker = re.sub(r"\x1b\[[\d;]*m", "", worker)  # color codes in a copied log
    number = re.fullmatch(r"(\d{1,18})(?:[.,]0+)?", worker)
    return str(int(number[1])) if number else worker


def name_key(name: str) -> str:
    """Return a key that is equal for names that differ in letter case, spacing or Unicode form."""
    if name.isascii():
        return normalize_worker_name(" ".join(name.lower().split()))
    folded = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold())
    visible = "".join(char for char in folded if unicodedata.category(char) != "Cf")
    return normalize_worker_name(" ".join(visible.split()))


def category_key(name: str) -> str:
    """Return a key like `name_key` that also ignores a final period."""
    return name_key(name).rstrip(".") or name


def is_position(column: str) -> bool:
    """Return True if `column` can be the position of a column, such as "0" or "-1"."""
    return re.fullmatch(r"-?[0-9]{1,9}", column) is not None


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


def order_key(name: str) -> str:
    """Return a key that sorts runs of digits by their value: site_2 precedes site_10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(20), name)


def sort_names(caller: str, path: str, unsorted: Iterable[str], by_value: bool) -> list[str]:
    """Return the worker names sorted, numerically if all are integers or else `by_value`."""
    try:
        names = sorted(unsorted, key=int)
    except ValueError:
        return sorted(sorted(unsorted), key=order_key if by_value else None)
    if int(names[-1]) - int(names[0]) >= _MIN_ID_SPAN * len(names):
        return names
    for number, name in enumerate(names, int(names[0])):
        if int(name) != number:
            raise AsgradError(
                f"{caller}: {path}: workers range from {names[0]} to {names[-1]}, but worker "
                f"{number} has no rows. Number them consecutively or use string names."
            )
    return names


def list_names(names: list[str] | tuple[str, ...], limit: int = MAX_LISTED) -> str:
    """Return up to `limit` quoted names for a message, and the number of the others."""
    rest = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(map(short_repr, names[:limit])) + rest
