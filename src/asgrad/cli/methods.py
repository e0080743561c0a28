"""The `asgrad methods` command."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer

from asgrad._display.table_formats import TextTable, print_table
from asgrad.cli.parsing import parse_specs
from asgrad.cli.reporter import Reporter
from asgrad.errors import AsgradError, unknown_name_error

_COLUMNS = ("parameters", "description", "reference")


def methods(
    reporter: Reporter,
    names: Annotated[
        list[str] | None, typer.Argument(help="Show only these names, e.g. ringmaster adam.")
    ] = None,
) -> None:
    """List the available methods, recipe parts, worker times and graphs.

    A recipe is a method followed by optional parts, such as an optimizer or a compressor, joined by
    "+". Parameters follow a colon: ringmaster:max_delay=8+heavy-ball:momentum=0.5.
    """
    from asgrad import times
    from asgrad._base.catalog import describe_classes
    from asgrad.methods import graphs
    from asgrad.methods.memory import schemes
    from asgrad.methods.recipes.parser import GRAMMAR, component_packages

    packages = {**component_packages(), "--times": times, "graph": graphs, "--scheme": schemes}
    tables = {title: list(describe_classes(package)) for title, package in packages.items()}
    valid = {row[0] for rows in tables.values() for row in rows}
    specs = parse_specs("names", " ".join(names or ()))
    selected = [_resolve_name(spec.partition(":")[0], valid) for spec in specs]
    entries = []
    for title, all_rows in tables.items():
        rows = [row for row in all_rows if not selected or row[0] in selected]
        if not rows:
            continue
        for row in rows:
            columns = dict(zip(("name", *_COLUMNS), row, strict=True))
            entries.append({"kind": title.removeprefix("--"), **columns})
        print_table(TextTable([title, *_COLUMNS], rows, n_words=4), wide=200)
        print()
    reporter.record(results=entries)
    reporter.hint(
        f"A recipe is {GRAMMAR}. A default of None is derived from the run, e.g. from the number "
        "of workers. A scale is one number, one number per worker (1/2/5), linear (1, 2, 3, …) or "
        "sqrt."
    )


def _resolve_name(name: str, valid: set[str]) -> str:
    """Return the listed name for a name or an alias such as "asgd"."""
    from asgrad.methods.recipes import parse_recipe

    if name in valid:
        return name
    with suppress(AsgradError):
        return parse_recipe("methods", name).method.name
    raise unknown_name_error("name", name, valid)
