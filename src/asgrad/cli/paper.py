"""asgrad paper."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from asgrad._utils.console import new_table, print_untruncated
from asgrad._utils.progress import progress_bar
from asgrad.cli.options import Out, Overwrite


def paper(
    name: Annotated[
        str | None,
        typer.Argument(help="The experiment, with settings if you like, as in asgrad:steps=500."),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(help="The paper's data set: a LIBSVM file, or w7a, which is then fetched."),
    ] = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Reproduce a figure or a claim of a paper, and judge it; without NAME list what there is.

    A run goes to runs/papers/NAME unless --out says where; the same command goes on with one that
    was interrupted.
    """
    from asgrad.papers import reproduce

    if name is None:
        _list()
        return
    with progress_bar("reproducing") as tell:
        done = reproduce(name, data=data, out=out, overwrite=overwrite, progress=tell)
    for note in done.notes:
        print(f"note: {note}")
    if not done.found.complete:
        print("asgrad: interrupted. The same command goes on.", file=sys.stderr)
        raise typer.Exit(130)
    table = new_table("verdict", "what the paper says", "what was measured", n_words=3)
    for verdict in done.verdicts:
        table.add_row(verdict.outcome, verdict.claim, verdict.measured)
    print_untruncated(table, wide=200)
    figure = f"   Figure: {done.figure}" if done.figure.exists() else ""
    print(f"Run: {done.folder}{figure}")


def _list() -> None:
    """Print all experiments."""
    from asgrad import papers
    from asgrad._utils.registry import catalogue

    table = new_table("experiment", "what it shows", "paper", "--data", n_words=4)
    for name, kind in catalogue(papers).items():
        sentence = str(kind.__doc__).partition("\n")[0]
        table.add_row(name, sentence, kind.reference, kind.data)  # type: ignore[attr-defined]
    print_untruncated(table, wide=200)
