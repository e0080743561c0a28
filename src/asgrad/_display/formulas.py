"""Math in the labels of methods. Figures and tables escape all text except these formulas."""

from __future__ import annotations

import re
import sys
import textwrap
from collections.abc import Iterable, Sequence

from asgrad._display.labels import literal_text
from asgrad._display.table_formats import escape_latex, escape_markdown
from asgrad.errors import AsgradError, sanitize_name, short_repr

_FORMULA = re.compile(r"\$(?:\\.|[^$\\])+\$")
# Private-use characters stand for text that must not be broken across lines.
_SPACE, _PADDING, _FIRST_FORMULA = "\ue000", "\ue001", 0xE002


def find_formulas(caller: str, labels: Iterable[str]) -> list[str]:
    """Return the formulas in `labels`, each with its dollar signs."""
    formulas = []
    for label in labels:
        text = sanitize_name(label, sys.maxsize)
        formulas += _FORMULA.findall(text)
        if "$" in _FORMULA.sub("", text):
            raise AsgradError(
                f"{caller}: with math, a label must enclose each formula in a pair of $, got "
                f"{short_repr(label)}; write a dollar sign as $\\$$."
            )
    return formulas


def check_drawable(caller: str, formulas: Iterable[str]) -> None:
    """Raise unless Matplotlib can draw each formula. It would fail only when saving the figure."""
    from matplotlib.mathtext import MathTextParser

    for formula in formulas:
        try:
            MathTextParser("path").parse(formula)
        except ValueError as error:
            raise AsgradError(
                f"{caller}: a formula in a figure must be valid Matplotlib mathtext, which is a "
                f"subset of LaTeX without macros, got {formula}."
            ) from error


def wrap(text: str, width: int, formulas: Sequence[str] = ()) -> str:
    """Escape `text` for Matplotlib, except its `formulas`, and break it into lines of `width`.

    Lines do not break in a formula or an inequality, or before a unit.
    """
    originals = {ord(_SPACE): " ", ord(_PADDING): ""}

    def hide(match: re.Match[str]) -> str:
        if match[0] not in formulas:
            return match[0]
        code = _FIRST_FORMULA + formulas.index(match[0])
        originals[code] = match[0]
        n_symbols = len(re.findall(r"\\[a-zA-Z]+|[^\s${}_^]", match[0]))
        return chr(code).ljust(min(n_symbols, width), _PADDING)

    text = _FORMULA.sub(hide, sanitize_name(text, sys.maxsize))
    for part in (" ≤ ", " ≥ ", " (s)"):
        text = text.replace(part, part.replace(" ", _SPACE))
    return textwrap.fill(literal_text(text, 200), width).translate(originals)


def restore_formulas(table: str, formulas: Sequence[str], form: str) -> str:
    """Undo the escaping of `formulas` in the source of a table in the format "tex" or "md"."""
    if not formulas:
        return table
    if form == "tex":  # pdfLaTeX accepts none of these characters in a formula
        special = re.compile(r"(?<!\\)[%#]|[^ -~]")
        sources = {escape_latex(f): special.sub(lambda m: escape_latex(m[0]), f) for f in formulas}
    else:  # a vertical bar would end the cell
        sources = {
            escape_markdown(f): f.replace(r"\|", r"\Vert{}").replace("|", r"\vert{}")
            for f in formulas
        }
    return re.sub("|".join(map(re.escape, sources)), lambda match: sources[match[0]], table)
