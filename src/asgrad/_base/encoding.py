"""Substitutes for the symbols that an output encoding lacks.

Windows gives a redirected stdout a code page such as cp1252, in which `print` raises an error
for "‖∇f‖" or a Greek letter.
"""

from __future__ import annotations

import codecs
import sys
import unicodedata
from collections.abc import Callable
from functools import wraps
from typing import Any

SUBSTITUTE = "asgrad"
"""The name of the error handler that writes the substitutes, for `str.encode` and text streams."""
# One character each, to keep tables aligned.
_SYMBOLS = dict(zip("‖∇γ→×…≤≥·±−–—", "|Dy>x.<>*+---", strict=True))


def fit_encoding(text: str, stream: Any) -> str:
    """Return `text`, with substitutes if writing it to `stream` would fail."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    try:
        text.encode(encoding, getattr(stream, "errors", None) or "strict")
    except UnicodeEncodeError:
        return text.encode(encoding, SUBSTITUTE).decode(encoding)
    return text


def printable[**P](function: Callable[P, str]) -> Callable[P, str]:
    """Decorate a function, such as `__str__`, so that its text can be printed to `sys.stdout`."""

    @wraps(function)
    def wrapper(*arguments: P.args, **options: P.kwargs) -> str:
        return fit_encoding(function(*arguments, **options), sys.stdout)

    return wrapper


def _substitute(error: UnicodeError) -> tuple[str, int]:
    """Replace each character that an encoding lacks with one ASCII character."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_to_ascii, error.object[error.start : error.end])), error.end


def _to_ascii(character: str) -> str:
    """Return the ASCII character that is closest to `character`, or "?"."""
    if character in _SYMBOLS:
        return _SYMBOLS[character]
    base = unicodedata.normalize("NFKD", character)[0]  # without accents, and not raised or lowered
    if base.isascii():
        return base
    name = unicodedata.name(base, "")
    if name.startswith("GREEK") and base.isalpha():
        initial = name.split()[-1][0]
        return initial if base.isupper() else initial.lower()
    return "?"


codecs.register_error(SUBSTITUTE, _substitute)
