"""Parsing of durations, timestamps and time units in the cells and column names of a table."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache

_SPELLINGS = {
    "1e-9": "ns nsec nanos nanosecond nanoseconds",
    "1e-6": "us μs usec micros microsecond microseconds",
    "1e-3": "ms msec msecs millis millisecond milliseconds",
    "1": "s sec secs second seconds",
    "60": "min mins minute minutes",
    "3600": "h hr hrs hour hours",
    "86400": "days",
}
UNITS = {name: Decimal(size) for size, names in _SPELLINGS.items() for name in names.split()}
"""Seconds per unit, by the case-folded name of the unit."""

_WITH_UNIT = re.compile(r"(\d+\.?\d*(?:e[+-]?\d{1,3})?|\.\d+)\s*([^\W\d_]+)")
_CLOCK = re.compile(r"(?:(\d+)(?: days?,? |-))?(\d+):([0-5]\d):([0-5]\d(?:[.,]\d+)?)")
_MINUTES = re.compile(r"()()(\d\d):([0-5]\d[.,]\d+)")  # as Slurm writes times below an hour
_COMPOUND = re.compile(
    r"(?=\d)(?:(\d+) ?d ?)?(?:(\d+) ?h ?)?(?:(\d+) ?m(?:in)? ?)?(?:(\d+(?:[.,]\d+)?) ?s(?:ec)?)?"
)
_DATE_AND_TIME = re.compile(
    r"(?:(?P<date>.+?)(?:,? +|T))??(?P<hour>\d\d?):(?P<minute>[0-5]\d)"
    r"(?::(?P<second>[0-5]\d(?:[.,]\d+)?))?(?:\s?(?P<half>[AaPp])[Mm])?"
)
_DATE_FORMATS = ("%Y/%m/%d", "%Y-%m-%d", "%d.%m.%Y", "%d-%b-%Y", "%d %b %Y", "%b %d, %Y")
DATE_ORDERS = {"day first": ("%d/%m/%Y", "%d-%m-%Y"), "month first": ("%m/%d/%Y", "%m-%d-%Y")}
"""The formats of dates such as 03/04/2026, under either order."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_CELL_LENGTH = 100


def split_unit(title: str) -> tuple[str, Decimal | None]:
    """Split a column name such as "duration_ms" or "Time (s)" into its stem and its unit.

    The stem is in lowercase with underscores. The unit is in seconds, or None if there is none.
    """
    words = _join_words(title).split("_")
    # Without brackets, "time_min" may be a minimum.
    is_ambiguous = words[-1:] == ["min"] and not title.endswith((")", "]"))
    if words[-1] not in UNITS or is_ambiguous:
        return "_".join(words), None
    return "_".join(words[:-1]).removesuffix("_in"), UNITS[words[-1]]


def find_units(title: str) -> list[str]:
    """Return the words for units in a name such as "latency_ms_mean", unlike "min_time"."""
    start = r"^(?!(?:min|us|h)_(?!per_|step$|epoch$))"
    return re.findall(rf"(?:{start}|_)({'|'.join(UNITS)})(?=_|$)", _join_words(title))


def _join_words(title: str) -> str:
    """Return a name in lowercase with underscores."""
    return "_".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", title).casefold()))


def parse_seconds(cell: str, unit: Decimal) -> Decimal | None:
    """Return the seconds in "1.5", "300 ms", "1m30s" or "1-02:00:00", or None for other cells.

    A bare number is multiplied by `unit`. Decimal arithmetic makes 140 ms equal to 0.14 s.
    """
    if len(cell) > _MAX_CELL_LENGTH:
        return None
    with suppress(ArithmeticError):
        seconds = Decimal(cell) * unit
        return None if seconds.is_nan() else seconds
    if (match := _WITH_UNIT.fullmatch(cell.casefold())) and match[2] in UNITS:
        return Decimal(match[1]) * UNITS[match[2]]
    if match := _CLOCK.fullmatch(cell) or _MINUTES.fullmatch(cell) or _COMPOUND.fullmatch(cell):
        days, hours, minutes, rest = (Decimal((n or "0").replace(",", ".")) for n in match.groups())
        return ((24 * days + hours) * 60 + minutes) * 60 + rest
    return None


def parse_timestamp(cell: str, unit: Decimal, order: str) -> Decimal | None:
    """Return a point in time in seconds, or None if the cell is invalid.

    The cell is in a format of `parse_seconds`, in ISO 8601 (by default in UTC), or as a spreadsheet
    writes it. `order` is a key of `DATE_ORDERS`.
    """
    if (seconds := parse_seconds(cell, unit)) is not None:
        return seconds
    try:
        timestamp = datetime.fromisoformat(cell := cell.removesuffix(" UTC").removesuffix(" GMT"))
    except ValueError:
        return _parse_local_time(cell, order)
    elapsed = timestamp.replace(tzinfo=timestamp.tzinfo or UTC) - _EPOCH
    return elapsed // timedelta(microseconds=1) * UNITS["us"]


def _parse_local_time(cell: str, order: str) -> Decimal | None:
    """Return a time such as "3/14/2026 1:05:09 PM" in seconds, or None if the cell is invalid."""
    match = _DATE_AND_TIME.fullmatch(cell) if len(cell) <= _MAX_CELL_LENGTH else None
    if not match or not (match["date"] or match["half"]):  # 01:30 may be minutes and seconds
        return None
    days = _parse_days(match["date"], order) if match["date"] else 0
    if days is None:
        return None
    hour = int(match["hour"])
    if match["half"]:
        hour = hour % 12 + 12 * (match["half"] in "Pp")
    second = Decimal((match["second"] or "0").replace(",", "."))
    return ((24 * days + hour) * 60 + int(match["minute"])) * 60 + second


@lru_cache(1000)
def _parse_days(date: str, order: str) -> int | None:
    """Return the days from 1970 to a date, whose year may have two digits; None if invalid."""
    formats = (*DATE_ORDERS[order], *_DATE_FORMATS)
    for form in (*formats, *(form.replace("%Y", "%y") for form in formats if form[-1] == "Y")):
        with suppress(ValueError):
            return (datetime.strptime(date, form).replace(tzinfo=UTC) - _EPOCH).days
    return None
