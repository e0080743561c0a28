"""asgrad methods."""

from __future__ import annotations

from typing import Annotated

import typer

from asgrad._utils.console import new_table, print_untruncated
from asgrad.errors import unknown_name_error


def methods(
    names: Annotated[list[str] | None, typer.Argument(help="Show these alone.")] = None,
) -> None:
    """List methods, parts of recipes, worker times, graphs, and ways to share a model."""
    from asgrad import graphs, times
    from asgrad._utils.registry import describe_classes
    from asgrad.memory import schemes
    from asgrad.recipes.parser import GRAMMAR, rooms

    homes = {**rooms(), "--times": times, "graph": graphs, "--scheme": schemes}
    known = {title: list(describe_classes(room)) for title, room in homes.items()}
    valid = {row[0] for rows in known.values() for row in rows}
    names = [name.partition(":")[0] for name in names or ()]  # as it stands in a recipe
    for name in names:
        if name not in valid:
            raise unknown_name_error("name", name, valid)
    for title, listed in known.items():
        rows = [row for row in listed if not names or row[0] in names]
        if not rows:
            continue
        table = new_table(title, "parameters", "what it does", "reference", n_words=4)
        for row in rows:
            table.add_row(*row)
        print_untruncated(table, wide=200)
        print()
    print(
        f"A recipe is {GRAMMAR}. What is None follows from the run, such as its number of workers. "
        "A scale is one number, one for each worker as 1/2/5, linear (1, 2, 3, …) or sqrt."
    )
