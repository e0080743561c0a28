"""Terminal tables that never truncate a number, however narrow the terminal is."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from asgrad._utils.control_characters import mask_controls

if TYPE_CHECKING:
    from rich.console import Console
    from rich.segment import Segment
    from rich.table import Table

_MIN_TEXT_WIDTH = 12  # minimum width of a text column, in characters
_GAP = 2  # spaces between columns


def make_console(wide: int = 160) -> Console:
    """Return a console that masks control characters, `wide` columns wide without a terminal."""
    from rich.console import Console

    class MaskedConsole(Console):
        def render(self, *arguments: Any, **options: Any) -> Iterator[Segment]:
            for part in super().render(*arguments, **options):
                yield part if part.control else part._replace(text=mask_controls(part.text))

    return MaskedConsole(width=None if sys.stdout.isatty() else wide)


def new_table(*titles: str, n_words: int = 1) -> Table:
    """Return an empty table whose first `n_words` columns hold text and the others numbers."""
    from rich.table import Table

    table = Table(box=None, header_style="bold", pad_edge=False)
    for i, title in enumerate(titles):
        table.add_column(title, justify="left" if i < n_words else "right")
    return table


def print_untruncated(table: Table, console: Console | None = None, *, wide: int = 160) -> None:
    """Print a borderless rich table, `wide` columns wide if stdout is not a terminal.

    Right-aligned columns hold numbers and are never cut, because half of 2.58e-05 reads as a
    different number. Left-aligned columns are folded. The terminal wraps lines that are still too
    long.
    """
    from rich.cells import cell_len

    console = make_console(wide) if console is None else console
    min_width = _GAP * (len(table.columns) - 1)
    for column in table.columns:
        longest = max(cell_len(str(cell)) for cell in (column.header, *column.cells))
        if column.justify == "right":
            column.no_wrap = True
            min_width += longest
        else:
            column.overflow = "fold"
            min_width += min(longest, _MIN_TEXT_WIDTH)
    width = console.width
    console.width = max(width, min_width)
    console.print(table, highlight=False, markup=False, emoji=False)
    console.width = width
