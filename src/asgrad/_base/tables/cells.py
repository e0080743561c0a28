"""Interpretation of a table's cells: missing values, dates, and numbers as people write them."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable

import numpy as np

from asgrad.errors import AsgradError, short_repr

# The squares of 10^9 values of this magnitude can be summed without overflow.
MAX_MAGNITUDE = 1e140
_MISSING_TEXT = {
    *("", "?", "na", "n/a", "n.a.", "<na>", "nan", "null", "\\n"),
    *("#n/a", "#div/0!", "#value!", "#ref!", "#num!", "#name?"),  # errors in spreadsheets
}
"""Cells that denote a missing value in any column, in lower case."""
_MISSING_NUMBER = {*_MISSING_TEXT, "nat", "none", "-", "--", "–", "—", "."}
"""Cells that denote a missing value among numbers. In text, "Nat" and "none" are values."""
_SALES_REGIONS = {"emea", "apac", "latam"}
AMBIGUOUS_NUMBER = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}")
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
    rf"|\d\d?\.?[- /]?{_MONTH}[- ,/]*\d{{2,4}}|{_MONTH} \d\d?,? \d{{4}}|\d\d?:\d\d"
    rf"|\d{{4}}-{_MONTH}-\d\d?|(19|20)\d{{6}}[T _]\d{{4,6}}(Z|[+-]\d{{4}})?)([T ,:.].*)?",
    re.IGNORECASE,
)
_FOOTNOTE_MARK = re.compile(
    r"^[*†‡]+|(?<=[\d%]) ?([*†‡§¹²³⁴⁵ᵃᵇᶜ\x1a]+|\([^\d()]{1,12}\)|\[\w{1,3}\])$"
)
_BOUND = re.compile(r"^([<>]=?|[≤≥~≈]) ?(?=[-+.,]?\d)")


def is_missing_number(cell: str) -> bool:
    """Return True if a cell in a column of numbers or times is empty or a placeholder."""
    return cell.casefold() in _MISSING_NUMBER


def is_missing_text(cell: str) -> bool:
    """Return True if a cell in a column of text is empty or a common placeholder, such as "n/a"."""
    return cell.casefold() in _MISSING_TEXT


def is_code(cell: str, others: Collection[str]) -> bool:
    """Return True if `cell` is a spelling of "NA" that fits in with the codes in `others`.

    Examples
    --------
    >>> is_code("NA", ["EU", "AS"]), is_code("Na", ["K", "Cl"]), is_code("NA", ["YES", "NO"])
    (True, True, False)
    """
    if cell.casefold() != "na" or not others:
        return False
    folded = {other.casefold() for other in others}
    spell = str.upper if cell.isupper() else str.lower if cell.islower() else str.title
    n_alike = sum(len(other) == 2 and other.isalpha() and other == spell(other) for other in others)
    is_short = max(map(len, others)) <= 5 and "yes" not in folded
    is_alike = 2 * n_alike >= len(others) or (
        n_alike > 0 and all(map(str.isupper, [cell, *others]))
    )
    return (is_short and is_alike) or not folded.isdisjoint(_SALES_REGIONS)


def is_number(cell: str) -> bool:
    """Return True if a cell is a number in any notation."""
    return _match_number(cell) is not None


def is_plain_number(cell: str) -> bool:
    """Return True for a cell such as -999 or 1.5e3."""
    return re.fullmatch(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?|[-+]?inf", cell) is not None


def remove_marks(cell: str) -> str:
    """Return the number in a cell such as "12.5*", "12 (est.)" or "<0.5", and others as is."""
    plain = _BOUND.sub("", _FOOTNOTE_MARK.sub("", cell))
    return plain if plain != cell and is_number(plain) else cell


def is_bound(cell: str) -> bool:
    """Return True for a cell such as "<18" or "~3"."""
    return _BOUND.match(cell) is not None


def estimate_number(cell: str, mark: str = ".") -> float:
    """Return the value of a cell, or NaN. `mark` is the decimal mark if it could be either."""
    if match := _match_number(cell):
        possible = get_possible_marks(match["digits"])
        return _to_float(match, mark if mark in possible else possible[0])
    try:
        return np.nan if "_" in cell else float(cell)  # Python reads 1_2 as 12
    except ValueError:
        return np.nan


def find_unit(cell: str) -> str:
    """Return the unit of a number, such as "kg" or "%"; empty if it has none."""
    match = _match_number(cell)
    return (match["unit"] or "").strip() if match else ""


def unit_key(unit: str) -> str:
    """Return a key that is equal for units such as "Days" and "day"."""
    return re.sub(r"(?<=\w\w)s$", "", unit.casefold())


def get_possible_marks(digits: str) -> list[str]:
    """Return the decimal marks under which `digits` is a number: both for "1,250" and for "7"."""
    return [mark for mark, form in _DIGITS.items() if form.fullmatch(digits)]


def with_decimal_point(digits: str, mark: str) -> str:
    """Return `digits`, whose decimal mark is `mark`, with a point and no thousands separators."""
    return re.sub(f"[^0-9{mark}]", "", digits).replace(",", ".")


def parse_decimal_mark(caller: str, decimal: object) -> str:
    """Return "." or "," for the option `decimal`, which may also be "point" or "comma"."""
    marks = {".": ".", "point": ".", ",": ",", "comma": ","}
    if not isinstance(decimal, str) or decimal not in marks:
        raise AsgradError(f"{caller} must be point or comma, got {short_repr(decimal)}.")
    return marks[decimal]


def find_decimal_marks(cells: Iterable[str]) -> dict[str, str]:
    """Map each decimal mark ("." or ",") that some number in `cells` requires to such a cell."""
    examples: dict[str, str] = {}
    for cell in cells:
        if ("." in cell or "," in cell) and (match := _match_number(cell)):
            marks = get_possible_marks(match["digits"])
            if match["exponent"] and len(marks) > 1:  # a mantissa has no thousands
                marks = [mark for mark in marks if mark in match["digits"]]
            if len(marks) == 1:
                examples.setdefault(marks[0], cell)
    return examples


def _match_number(cell: str) -> re.Match[str] | None:
    """Split a cell into sign, digits, exponent and unit; return None if it is not a number."""
    if not cell.isascii():
        cell = unicodedata.normalize("NFKC", cell).replace("−", "-").replace("’", "'")
    match = _NUMBER.fullmatch(f"-{cell[:-1]}" if cell.endswith("-") else cell)  # a trailing minus
    if not match or (match["sign"] == "(") != cell.endswith(")"):
        return None
    return match if get_possible_marks(match["digits"]) else None


def _to_float(match: re.Match[str], mark: str) -> float:
    """Return the value of a match of `_NUMBER`. Accountants put negative numbers in parentheses."""
    digits = with_decimal_point(match["digits"], mark)
    sign = "-" if match["minus"] or match["sign"] in ("-", "(") else ""
    value = float(sign + digits + (match["exponent"] or ""))
    return value / 100 if "%" in (match["unit"] or "") else value


def split_digits(cell: str) -> tuple[str, str, str] | None:
    """Split a number into the text before its digits, the digits and the rest; None for text."""
    if not (match := _match_number(cell)) or cell.endswith("-"):
        return None
    start, end = match.span("digits")
    return match.string[:start], match["digits"], match.string[end:]


def is_date(cell: str) -> bool:
    """Return True if a cell looks like a date or a time of day."""
    return _DATE.fullmatch(cell) is not None
