"""The values of a table's text columns: their spellings and their order."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np

from asgrad._base.tables.names import category_key, name_key, normalize_worker_name

MISSING_CATEGORY = "(missing)"
_BOOLEANS = ("false", "true"), ("f", "t"), ("no", "yes"), ("0", "1")


def parse_categories(cells: Sequence[str], counts: np.ndarray, *, fold_case: bool) -> list[str]:
    """Return the most frequent spelling of each distinct cell.

    Spellings may differ in spacing, Unicode form, a final period and letter case. Unless
    `fold_case` is set, case matters in a column of short codes, such as the genotypes Aa and aa.
    """
    names = [normalize_worker_name(cell) for cell in cells]
    if not fold_case and max(map(len, names), default=0) <= 2:
        return names
    keys, spellings = [category_key(name) for name in names], dict[str, str]()
    for index in np.argsort(-counts, kind="stable"):
        spellings.setdefault(keys[index], names[index])
    return [spellings[key] for key in keys]


def depends_on_case(cells: Iterable[str]) -> bool:
    """Return True if letter case tells some cells apart, as in the genotypes AaBb and aabb."""
    spellings = defaultdict[str, set[str]](set)
    for cell in cells:
        spellings[cell.lower()].add(cell)
    return any(
        re.fullmatch(r"(([a-z])\2){2,}", key)
        or len(group - {key, key.upper(), key.capitalize()}) > 1
        for key, group in spellings.items()
        if len(group) > 1 and key.isalnum()
    )


def to_text(values: np.ndarray) -> np.ndarray:
    """Return a column as an object array of strings, with "" for a missing value."""
    if values.dtype == object:
        return values
    distinct, codes = np.unique(values, return_inverse=True)
    return np.array(["" if np.isnan(x) else f"{x:.16g}" for x in distinct], object)[codes]


def to_categories(values: np.ndarray) -> np.ndarray:
    """Return a column as text, with a category for missing values."""
    text = to_text(values)
    return np.where(text == "", MISSING_CATEGORY, text)


def sort_categories(values: Iterable[str]) -> list[str]:
    """Return the distinct values in an order that does not depend on their letter case."""
    return sorted(set(values), key=lambda value: (name_key(value), value))


def respell(values: Iterable[str], known: Sequence[str]) -> np.ndarray:
    """Return text values in the spelling of the `known` categories, where one matches."""
    by_key, exact = {category_key(name): name for name in known}, set(known)
    spellings = {value: by_key.get(category_key(value), value) for value in set(values) - exact}
    return np.array([spellings.get(value, value) for value in values], object)


def match_categories(values: Iterable[str], known: Sequence[str]) -> np.ndarray:
    """Like `respell`, but if `known` has a pair such as True and False, 1 and 0 match it too."""
    spelled = respell(values, known)
    pair = sorted(set(known) - {MISSING_CATEGORY}, key=category_key)
    if tuple(map(category_key, pair)) not in _BOOLEANS:
        return spelled
    aliases = {other[i]: pair[i] for other in _BOOLEANS for i in (0, 1)}
    matches = {value: aliases.get(category_key(value), value) for value in set(spelled)}
    return np.array([matches[value] for value in spelled], object)
