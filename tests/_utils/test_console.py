"""Tests of terminal tables."""

from __future__ import annotations

from io import StringIO

import pytest
from rich.console import Console
from rich.table import Table

from asgrad._utils.console import print_untruncated


@pytest.mark.parametrize("width", [1, 30, 200])
def test_numbers_and_names_are_never_truncated(width):
    """Narrow terminals fold names after 12 characters."""
    name, text = "pure+" + "abcdefg" * 3, StringIO()
    numbers = ["2.58e-05", "16 s (9–1234)", "0.000123"]
    table = Table("[b]method", box=None, pad_edge=False)
    for title in ("median s", "time", "loss"):
        table.add_column(title, justify="right")
    table.add_row(name, *numbers)
    console = Console(file=text, width=width)
    print_untruncated(table, console)
    lines = text.getvalue().splitlines()
    assert "…" not in text.getvalue()
    assert lines[0].startswith("[b]method")
    assert lines[1].split() == [name[: 12 if width < 200 else None], *" ".join(numbers).split()]
    assert "".join(line.split()[0] for line in lines[1:]) == name
    assert console.width == width
