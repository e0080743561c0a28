"""Tables on a terminal: however narrow it is, no number is cut."""

from __future__ import annotations

import sys
from typing import Any

_WORD = 12  # letters of a name that stand in a line at least
_GAP = 2  # between columns


def make_console(wide: int = 160) -> Any:
    """Return a console of rich, `wide` where nobody watches."""
    from rich.console import Console

    return Console() if sys.stdout.isatty() else Console(width=wide)


def new_table(*titles: str, n_words: int = 1) -> Any:
    """Return an empty table for `print_untruncated`: some columns of words, then those of numbers."""
    from rich.table import Table

    table = Table(box=None, header_style="bold", pad_edge=False)
    for i, title in enumerate(titles):
        table.add_column(title, justify="left" if i < n_words else "right")
    return table


def print_untruncated(table: Any, console: Any = None, *, wide: int = 160) -> None:
    """Print a table of rich without a box, `wide` where nobody watches.

    Numbers stand in columns on the right: of 2.58e-05 the first half would be another one. What
    stands on the left is folded. A line that is still too long goes on in the terminal's next.
    """
    from rich.cells import cell_len

    console = make_console(wide) if console is None else console
    least = _GAP * (len(table.columns) - 1)
    for column in table.columns:
        longest = max(cell_len(str(cell)) for cell in (column.header, *column.cells))
        if column.justify == "right":
            column.no_wrap = True
            least += longest
        else:
            column.overflow = "fold"
            least += min(longest, _WORD)
    width = console.width
    console.width = max(width, least)
    console.print(table, highlight=False, markup=False, emoji=False)
    console.width = width
