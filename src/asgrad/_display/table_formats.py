"""Tables as LaTeX, Markdown and CSV. Every string is escaped, so users' labels stay text."""

from __future__ import annotations

import csv
import io
import math
import re
import sys
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from numbers import Real

from asgrad.errors import sanitize_name

_LATEX_TEXT = {
    **{char: f"\\{char}" for char in "&%$#_{}"},
    **{char: f"{{{char}}}" for char in "[]*"},  # after \\ or a rule, they would be options
    "\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}",
    "<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "`": r"\`{}",
    '"': r"\texttt{\char34}", "–": "--", "—": "---", "…": r"\dots{}", "‘": "`", "’": "'",
    "“": "``", "”": "''", "ß": r"\ss{}", "ø": r"\o{}", "Ø": r"\O{}", "ł": r"\l{}", "Ł": r"\L{}",
    "æ": r"\ae{}", "Æ": r"\AE{}", "œ": r"\oe{}", "ı": r"\i{}",
}  # fmt: skip
_LATEX_MATH = {
    "≤": r"\leq", "≥": r"\geq", "≠": r"\neq", "≈": r"\approx", "±": r"\pm", "×": r"\times",
    "·": r"\cdot", "−": "-", "∞": r"\infty", "∇": r"\nabla", "‖": r"\|", "√": r"\surd",
    "→": r"\rightarrow", "←": r"\leftarrow", "∈": r"\in", "∝": r"\propto", "∑": r"\Sigma",
    "°": r"^\circ", "†": r"\dagger", "★": r"\star", "ℓ": r"\ell", "ς": r"\varsigma", "ο": "o",
    **dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧ", (rf"\mathrm{{{c}}}" for c in "ABEZHIKMNOPTX"), strict=True)),
}  # fmt: skip
_LATEX_ACCENTS = dict(
    zip(
        "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0323\u0327",
        "`'^~=u.\"rHvdc",
        strict=True,
    )
)
# The table compiles without packages, and uses booktabs and graphicx if the document loads them.
_LATEX_START = r"""\begin{table}
\providecommand{\toprule}{\hline}\providecommand{\midrule}{\hline}
\providecommand{\bottomrule}{\hline}\providecommand{\resizebox}[3]{#3}
\centering"""
_LATEX_SHRINK = r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%"


@dataclass(frozen=True)
class TextTable:
    """A table of plain strings with a caption, to be formatted as LaTeX or Markdown."""

    caption: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    """A row with a single cell is the heading of the rows below it."""
    n_words: int = 1
    """Number of leading columns that hold text; the others hold numbers."""
    bold: Collection[tuple[int, int]] = ()
    """Row and column of the cells to emphasize."""


def escape_latex(text: str) -> str:
    """Return LaTeX source that typesets `text` literally, without any package."""
    text = unicodedata.normalize("NFC", sanitize_name(text, sys.maxsize))
    text = re.sub("-(?=-)", "-\0", text)  # two hyphens would become a dash
    return "".join(map(_latex_character, text)).replace("\0", "{}")


def _latex_character(char: str) -> str:
    """Return the LaTeX source of one character."""
    if char in _LATEX_TEXT or char.isascii():
        return _LATEX_TEXT.get(char, char)
    if char in _LATEX_MATH:
        return rf"\ensuremath{{{_LATEX_MATH[char]}}}"
    if greek := re.fullmatch(r"GREEK (SMALL|CAPITAL) LETTER (\w+)", unicodedata.name(char, "")):
        name = greek[2].lower().replace("lamda", "lambda")
        if "Α" <= char <= "ω":
            return rf"\ensuremath{{\{name if greek[1] == 'SMALL' else name.title()}}}"
    base, *marks = list(unicodedata.normalize("NFD", char))
    if marks and base.isascii() and all(mark in _LATEX_ACCENTS for mark in marks):
        for mark in marks:
            base = rf"\{_LATEX_ACCENTS[mark]}{{{base}}}"
        return base
    if (plain := unicodedata.normalize("NFKC", char)) != char:
        kind = unicodedata.decomposition(char).partition(" ")[0]
        command = {"<super>": r"\textsuperscript", "<sub>": r"\textsubscript"}.get(kind, "")
        return f"{command}{{{escape_latex(plain)}}}"
    # XeLaTeX and LuaLaTeX accept any character. pdfLaTeX would stop, so it gets the code point.
    return rf"{{\ifdefined\Umathchar {char}\else U+{ord(char):04X}\fi}}"


def escape_markdown(text: str) -> str:
    """Return Markdown source that shows `text` literally, also within a table."""
    text = re.sub(r"[\\`*_\[\]|~$]", r"\\\g<0>", sanitize_name(text, sys.maxsize))
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def format_latex(table: TextTable) -> str:
    """Return `table` as a LaTeX float."""
    header, *rows = (
        _latex_row(table, i, row) for i, row in enumerate([table.header, *table.rows], -1)
    )
    columns = ("l" * table.n_words).ljust(len(table.header), "r")
    lines = [
        _LATEX_START, rf"\caption{{{escape_latex(table.caption)}}}", r"\smallskip", _LATEX_SHRINK,
        rf"\begin{{tabular}}{{{columns}}}", r"\toprule", header, r"\midrule", *rows,
        r"\bottomrule", r"\end{tabular}}", r"\end{table}",
    ]  # fmt: skip
    return "\n".join(lines) + "\n"


def _latex_row(table: TextTable, i: int, row: Sequence[str]) -> str:
    """Return the LaTeX source of row `i` of `table`; the header is row −1."""
    cells = [escape_latex(cell) for cell in row]
    if len(row) < len(table.header):
        rule = "\\midrule\n" if i else ""
        return rf"{rule}\multicolumn{{{len(table.header)}}}{{l}}{{\emph{{{cells[0]}}}}} \\"
    cells = [rf"\textbf{{{c}}}" if (i, j) in table.bold else c for j, c in enumerate(cells)]
    return " & ".join(cells) + r" \\"


def format_markdown(table: TextTable) -> str:
    """Return `table` as a Markdown pipe table, followed by its caption."""
    header, *rows = (
        [
            f"**{cell}**" if (i, j) in table.bold else cell
            for j, cell in enumerate(map(escape_markdown, row))
        ]
        for i, row in enumerate([table.header, *table.rows], -1)
    )
    rows = [row if len(row) > 1 else [f"*{row[0]}*", *[""] * len(header[1:])] for row in rows]
    rule = [":--" if j < table.n_words else "--:" for j in range(len(header))]
    lines = [f"| {' | '.join(row)} |" for row in (header, rule, *rows)]
    return "\n".join([*lines, "", escape_markdown(table.caption), ""])


def format_csv(header: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    """Return a table as CSV, with numbers at full precision and NaN as an empty field."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerows(map(_csv_field, row) for row in (header, *rows))
    return text.getvalue()


def _csv_field(value: object) -> object:
    """Return a number unchanged, and anything else as text that no spreadsheet evaluates."""
    if isinstance(value, Real):
        return "" if math.isnan(value) else value
    text = str(value)
    is_formula = unicodedata.normalize("NFKC", text).lstrip().startswith(("=", "+", "-", "@"))
    return f"'{text}" if is_formula or text.startswith(("\t", "\r")) else text
