"""Parsers of option values: lists of numbers, names and recipes.

Each takes the option's `name`, for error messages, and the typed `text`.
"""

from __future__ import annotations

import csv
import os

from asgrad._base.specs import split
from asgrad.errors import AsgradError, short_repr

_RECIPE_SEPARATOR = (
    r"(?<![+,\s])\s+(?![+,\s])"  # spaces, except around "+" or ","
    r"|\s*,\s*(?=[^\W\d])(?![\w-]+\s*=)"  # a comma before a name, except before "name=value"
)


def parse_floats(name: str, text: str) -> list[float]:
    """Return the numbers of a comma-separated list."""
    try:
        return [float(item) for item in text.split(",")]
    except ValueError:
        is_column = name.lstrip("-") == "target" and text[:1].isalpha()
        hint = " To name the column to predict, use --label." * is_column
        raise AsgradError(
            f"{name}: must be numbers separated by commas, got {short_repr(text)}.{hint}"
        ) from None


def parse_float_or_floats(name: str, text: str) -> float | list[float]:
    """Return a single number, or the numbers of a comma-separated list."""
    values = parse_floats(name, text)
    return values[0] if len(values) == 1 else values


def parse_floats_or_auto(name: str, text: str) -> float | list[float] | str:
    """Return the word "auto" unchanged, a single number, or the numbers of a list."""
    return text if text == "auto" else parse_float_or_floats(name, text)


def parse_int_or_ints(name: str, text: str) -> int | list[int]:
    """Return a single integer, or a list if the text has a comma ("5," is the list [5])."""
    try:
        values = [int(item) for item in text.split(",") if item.strip()]
    except ValueError:
        values = []
    if not values:
        raise AsgradError(f"{name}: must be integers separated by commas, got {short_repr(text)}.")
    return values if "," in text else values[0]


def parse_float_or_path(name: str, text: str) -> float | str:
    """Return the text as a number if it is one, and otherwise unchanged."""
    try:
        return float(text)
    except ValueError:
        return text


def parse_floats_or_word(name: str, text: str) -> list[float] | str:
    """Return a single word unchanged, or the numbers of a comma-separated list."""
    return text if text.isalpha() else parse_floats(name, text)


def parse_word_or_words(name: str, text: str) -> str | list[str]:
    """Return a single word, or the words of a list separated by commas or spaces."""
    words = text.replace(",", " ").split()
    return words[0] if len(words) == 1 else words


def parse_cells(name: str, text: str) -> list[str]:
    """Return the column names or values of a comma-separated list, quoted as in a CSV file."""
    return [
        cell.strip() for row in csv.reader(text.splitlines(), skipinitialspace=True) for cell in row
    ]


def parse_specs(name: str, text: str) -> list[str]:
    """Return the recipes or other specs of a list separated by commas or spaces.

    A comma before `name=value` separates the parameters of one spec. Text in double quotes is
    never split.

    Examples
    --------
    >>> parse_specs("methods", "sync,pure+top-k:k=2,feedback=true,ringmaster:4")
    ['sync', 'pure+top-k:k=2,feedback=true', 'ringmaster:4']
    """
    return [spec for spec in split(text.strip(", "), _RECIPE_SEPARATOR) if spec]


def parse_times_spec(name: str, text: str) -> str:
    """Return a worker times spec in which lists of numbers use "/" instead of commas.

    Examples
    --------
    >>> parse_times_spec("times", "stragglers:share=0.5,times=fixed:1,2,5")
    'stragglers:share=0.5,times=fixed:1/2/5'
    """
    from asgrad.times.conditions import normalize_lists  # slow to import

    return text if os.path.exists(text) else normalize_lists(text)
