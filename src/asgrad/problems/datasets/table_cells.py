"""Interpretation of a table column's text: numbers as spreadsheets write them, and categories."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from asgrad._utils.text_io import AMBIGUOUS_NUMBER, name_key, normalize_worker_name
from asgrad.errors import AsgradError, short_repr

# The squares of 10^9 values of this magnitude can be summed without overflow.
MAX_MAGNITUDE = 1e140
MISSING = {
    *("", "?", "na", "n/a", "n.a.", "<na>", "nan", "null", "\\n"),
    *("#n/a", "#div/0!", "#value!", "#ref!", "#num!", "#name?"),  # errors in spreadsheets
}
"""Cells that denote a missing value in any column, in lower case."""
_MISSING_NUMBER = {*MISSING, "none", "-", "--", "–", "—", "."}
_CURRENCY = "[$€£¥₹]"
_NUMBER = re.compile(
    rf"(?P<sign>[-+(]?)(?:{_CURRENCY} ?)?(?P<minus>-?)"
    r"(?P<digits>[.,]?[0-9](?:[0-9.,' ]{0,400}[0-9])?)(?P<exponent>[eE][+-]?[0-9]+)?"
    rf"(?: ?{_CURRENCY}|(?P<unit> ?%| [^\W\d_]\S{{0,7}}))?\)?"
)
_DIGITS = {
    ".": re.compile(r"([1-9]\d{0,2}([,' ]\d{3})+|[1-9]\d?(,\d\d)+,\d{3}|\d*)(\.\d+)?"),
    ",": re.compile(r"([1-9]\d{0,2}([.' ]\d{3})+|\d*)(,\d+)?"),
}
"""The digits of a number with optional thousands separators, by decimal mark."""
_MONTH = r"(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_DATE = re.compile(
    r"([a-z]+, )?(\d{1,4}([-/.]) ?\d\d?\3 ?\d{1,4}"
    rf"|\d\d?\.?[- ]{_MONTH}[- ,]+\d{{2,4}}|{_MONTH} \d\d?,? \d{{4}}|\d\d?:\d\d)([T ,:.].*)?",
    re.IGNORECASE,
)


def find_decimal_marks(cells: Iterable[str]) -> dict[str, str]:
    """Map each decimal mark ("." or ",") that some number in `cells` requires to such a cell."""
    examples = {}
    for cell in cells:
        if ("." in cell or "," in cell) and (match := _match_number(cell)):
            marks = [mark for mark, form in _DIGITS.items() if form.fullmatch(match["digits"])]
            if len(marks) == 1:
                examples[marks[0]] = cell
    return examples


def parse_plain_numbers(cells: Sequence[str], *, has_point: bool) -> np.ndarray | None:
    """Parse cells with Python's `float`, as a fast path; return None if that may misread one.

    `has_point` states that the decimal mark is known to be a point, so that 1.250 is unambiguous.
    """
    joined = "".join(cells)
    if "_" in joined or ("," in joined and "." in joined):  # Python reads 1_2 as 12
        return None
    marked = [cell for cell in cells if "." in cell or "," in cell]
    if marked and all(map(AMBIGUOUS_NUMBER.fullmatch, marked)) and ("," in joined or not has_point):
        return None
    try:
        return np.array([float(cell.replace(",", ".") or "nan") for cell in cells])
    except ValueError:
        return None


def parse_numbers(
    cells: Sequence[str], get_mark: Callable[[str], str], *, min_ratio: float
) -> tuple[np.ndarray, list[str]] | None:
    """Return the distinct cells of a column as numbers, or None if the column is text.

    Parameters
    ----------
    cells : sequence of str
        Numbers may have thousands separators, a currency sign, a percent sign or a common unit.
    get_mark : callable
        Receives an ambiguous cell such as "1,250" and returns the decimal mark, if the column does
        not reveal it.
    min_ratio : float
        The column is numeric if it has at least this many numbers per cell of other text.

    Returns
    -------
    numbers : numpy.ndarray
        float64 of shape (len(cells),), with NaN for missing values and text.
    text : list of str
        The cells that are neither numbers nor known marks of a missing value.
    """
    matches = [_match_number(cell) for cell in cells]
    numbers = [match for match in matches if match]
    text = [
        cell
        for cell, match in zip(cells, matches, strict=True)
        if not match and cell.casefold() not in _MISSING_NUMBER
    ]
    units = {match["unit"].strip() for match in numbers if match["unit"]}
    if not numbers or len(units) > 1 or (text and len(numbers) < min_ratio * len(text)):
        return None
    marks = find_decimal_marks(cells)
    if len(marks) > 1:
        raise AsgradError(
            f"all numbers must use the same decimal mark, got {short_repr(marks['.'])} and "
            f"{short_repr(marks[','])}."
        )
    unclear = (match[0] for match in numbers if {".", ","} & set(match["digits"]))
    mark = next(iter(marks), None) or next(map(get_mark, unclear), ".")
    return np.array([_to_float(match, mark) if match else np.nan for match in matches]), text


def _match_number(cell: str) -> re.Match[str] | None:
    """Split a cell into sign, digits, exponent and unit; return None if it is not a number."""
    if not cell.isascii():
        cell = unicodedata.normalize("NFKC", cell).replace("−", "-").replace("’", "'")
    match = _NUMBER.fullmatch(f"-{cell[:-1]}" if cell.endswith("-") else cell)  # a trailing minus
    if not match or (match["sign"] == "(") != cell.endswith(")"):
        return None
    return match if any(form.fullmatch(match["digits"]) for form in _DIGITS.values()) else None


def _to_float(match: re.Match[str], mark: str) -> float:
    """Return the value of a match of `_NUMBER`. Accountants put negative numbers in parentheses."""
    digits = re.sub(f"[^0-9{mark}]", "", match["digits"]).replace(",", ".")
    sign = "-" if match["minus"] or match["sign"] in ("-", "(") else ""
    value = float(sign + digits + (match["exponent"] or ""))
    return value / 100 if "%" in (match["unit"] or "") else value


def parse_categories(cells: Sequence[str], counts: np.ndarray, *, fold_case: bool) -> list[str]:
    """Return the most frequent spelling of each distinct cell, and "" for a missing value.

    Spellings may differ in spacing, Unicode form, a final period and letter case. Unless
    `fold_case` is set, case matters in a column of short codes, such as the genotypes Aa and aa.
    """
    names = ["" if cell.casefold() in MISSING else normalize_worker_name(cell) for cell in cells]
    if not fold_case and max(map(len, names), default=0) <= 2:
        return names
    keys, spellings = [_category_key(name) for name in names], dict[str, str]()
    for index in np.argsort(-counts, kind="stable"):
        spellings.setdefault(keys[index], names[index])
    return [spellings[key] for key in keys]


def _category_key(name: str) -> str:
    """Return a key that is equal for all spellings of a category."""
    return name_key(name).rstrip(".") or name


def to_text(values: np.ndarray) -> np.ndarray:
    """Return a column as an object array of strings, with "" for a missing value."""
    if values.dtype == object:
        return values
    distinct, codes = np.unique(values, return_inverse=True)
    return np.array(["" if np.isnan(x) else f"{x:.16g}" for x in distinct], object)[codes]


def sort_categories(values: Iterable[str]) -> list[str]:
    """Return the distinct values in an order that does not depend on their letter case."""
    return sorted(set(values), key=lambda value: (name_key(value), value))


def respell(values: np.ndarray, known: Sequence[str]) -> np.ndarray:
    """Return text values in the spelling of the `known` categories, where one matches."""
    by_key, exact = {_category_key(name): name for name in known}, set(known)
    spellings = {value: by_key.get(_category_key(value), value) for value in set(values) - exact}
    return np.array([spellings.get(value, value) for value in values], object)


def is_date(cell: str) -> bool:
    """Return True if a cell looks like a date or a time of day."""
    return _DATE.fullmatch(cell) is not None
