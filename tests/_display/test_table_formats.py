"""Tests that users' labels stay text in LaTeX, Markdown and CSV."""

from __future__ import annotations

import csv
import io
import math
import shutil
import subprocess
from dataclasses import replace
from html import unescape
from io import StringIO

import pytest
from rich.console import Console

from asgrad._display.table_formats import (
    TextTable,
    escape_latex,
    format_csv,
    format_latex,
    format_markdown,
    print_table,
)

LABELS = [
    "[1] a_b & 50% #2 $x$ {y} ~^", r"\input{x} <a> | b", "*τ ≤ 8, CA²FL, λΩ ϵ ά", 'a--b "c" `d`',
    "Müller Łódź ą", "中文 🙂", "![a](b) **c** &amp;",
]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "source"),
    [
        ("[a] b_c", r"{[}a{]} b\_c"),
        (r"\x{$}", r"{\textbackslash}x\{\$\}"),
        ("τ≤Λ", r"\ensuremath{\tau}\ensuremath{\leq}\ensuremath{\Lambda}"),
        ("D² é", r"D{\texttwosuperior} \'e"),
        ("Ж", r"{\ifdefined\Umathchar Ж\else U+0416\fi}"),
        ("a--b\n\nc", "a-{}-b c"),
    ],
)
def test_latex_escapes(text, source):
    assert escape_latex(text) == source


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="LaTeX is not installed")
@pytest.mark.parametrize("preamble", ["", r"\usepackage{graphicx}"])
def test_latex_table_compiles(tmp_path, preamble):
    table = format_latex(
        TextTable(["[a]", "b"], [[x] * n for x in LABELS for n in (1, 2)], caption=" ".join(LABELS))
    )
    document = rf"\documentclass{{article}}{preamble}\begin{{document}}{table * 2}\end{{document}}"
    (tmp_path / "a.tex").write_text(document, "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stdout[-1000:]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="LaTeX is not installed")
def test_every_character_compiles_without_packages(tmp_path):
    body = "\n\n".join(f"x{escape_latex(chr(code))}" for code in range(0x20, 0x2C00))
    document = rf"\documentclass{{article}}\begin{{document}}{body}\end{{document}}"
    (tmp_path / "a.tex").write_text(document, "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stdout[-1000:]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="LaTeX is not installed")
def test_wide_latex_tables_fit_a_neurips_page(tmp_path):
    name, time, speedup = (
        "Delay-adaptive ASGD (Mishchenko)",
        "170 (120–260)",
        "at least 1.08× (0.88–12)",
    )
    row = [name, "3.74e-05*", time, "12/12", speedup, "0.0425"]
    tables = [
        TextTable(["a"] * 6, [row], bold={(0, 2)}),
        TextTable(["workers", *[name] * 10], [["16", *[speedup] * 10]] * 12),
        TextTable(["a"] * 6, [row] * 70, notes=[f"{name} " * 4] * 60),
        TextTable(["a"] * 3, [[f"{name} " * 4] * 3], n_words=3, notes=[f"{name} " * 9]),
    ]  # fmt: skip
    body = "".join(map(format_latex, tables))
    start = r"\documentclass{article}\setlength{\textwidth}{5.5in}\textheight=9in\begin{document}"
    (tmp_path / "a.tex").write_text(rf"{start}{body}\end{{document}}", "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stdout[-1000:]
    assert b"Overfull" not in done.stdout
    assert b"too large" not in done.stdout
    assert [format_latex(table).count("at least") for table in tables] == [1, 120, 70, 0]


def test_only_large_latex_tables_span_two_columns():
    narrow = TextTable(["Method", "a", "b"], [["FedBuff (size=5)", "92.2 ± 1.4%", "94.5 ± 0.8%"]])
    assert "table*" not in format_latex(narrow)
    for large in (
        replace(narrow, rows=[["FedBuff", *["at least 1.08× (0.88–12)"] * 2]]),
        replace(narrow, rows=[["a long heading " * 6], *narrow.rows]),
        replace(narrow, notes=["a long note " * 7] * 80),
    ):
        source = format_latex(large)
        assert source.count("endtable*") == source.count(r"\begin{table}")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="LaTeX is not installed")
def test_latex_tables_fit_two_columns_without_shrinking(tmp_path):
    """Without graphicx nothing shrinks, so a table that is too wide overflows."""
    tables = (TextTable(["a"] * n, [["170 (120–260)"] * n], caption="Times.") for n in range(2, 9))
    start = r"\documentclass[twocolumn]{article}\begin{document}Text."
    body = "".join(map(format_latex, tables))
    (tmp_path / "a.tex").write_text(rf"{start}{body}\end{{document}}", "utf-8")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=120)
    assert done.returncode == 0, done.stdout[-1000:]
    assert b"Overfull" not in done.stdout


def test_markdown_renders_labels_literally():
    markdown = pytest.importorskip("markdown_it").MarkdownIt().enable("table")
    html = markdown.render(format_markdown(TextTable(["a", "b"], [[x, "1"] for x in LABELS])))
    cells = [line for line in html.splitlines() if line.startswith('<td style="text-align:left">')]
    texts = [cell.partition(">")[2].removesuffix("</td>") for cell in cells]
    assert not any("<" in text for text in texts)
    assert list(map(unescape, texts)) == LABELS


def test_csv_disarms_formulas_but_keeps_numbers():
    row = ["=1+1", " @a", "+b", "-c", "\td", 'e,"f"', -0.1, math.inf, math.nan]
    header, read = csv.reader(io.StringIO(format_csv(["=h"], [row])))
    assert header == ["'=h"]
    assert read == ["'=1+1", "' @a", "'+b", "'-c", "'\td", 'e,"f"', "-0.1", "inf", ""]


def test_csv_keeps_signs_and_signed_numbers_that_are_text():
    plain, formulas = ["+", "-", "--", "+/-", "-1", "+0,5", "-2e-3"], ["-1+1", "+A1", "-1\n=2", "="]
    read = list(csv.reader(io.StringIO(format_csv(plain, [formulas]))))
    assert read == [plain, [f"'{cell}" for cell in formulas]]


@pytest.mark.parametrize("width", [1, 30, 200])
def test_numbers_and_names_are_never_truncated(width):
    """Narrow terminals fold names after 12 characters."""
    name, text = "pure+" + "abcdefg" * 3, StringIO()
    numbers = ["2.58e-05", "16 s (9–1234)", "0.000123"]
    table = TextTable(["[b]method", "median s", "time", "loss"], [[name, *numbers]])
    console = Console(file=text, width=width)
    print_table(table, console)
    lines = text.getvalue().splitlines()
    assert "…" not in text.getvalue()
    assert lines[0].startswith("[b]method")
    assert lines[1].split() == [name[: 12 if width < 200 else None], *" ".join(numbers).split()]
    assert "".join(line.split()[0] for line in lines[1:]) == name
    assert console.width == width
