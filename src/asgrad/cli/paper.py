"""The `asgrad paper` command."""

from __future__ import annotations

from typing import Annotated

import typer

from asgrad.cli.options import Out, Overwrite
from asgrad.cli.output import exit_interrupted
from asgrad.cli.reporter import Reporter


def paper(
    reporter: Reporter,
    name: Annotated[
        str | None,
        typer.Argument(help="Experiment, optionally with settings, e.g. asgrad:steps=500."),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            help="The dataset: a LIBSVM file, a CIFAR-10 or IDX folder, or a name such as w7a."
        ),
    ] = None,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Reproduce an experiment from a paper, or run our test of its method.

    Without NAME, it lists the experiments. One that is not based on the paper's full text checks
    only claims of ours. Results are saved in runs/papers/NAME by default. Repeat the same command
    to resume an interrupted experiment. --verbose adds the thresholds and the values by scenario.
    """
    from asgrad.experiments.papers import reproduce
    from asgrad.experiments.papers.description import format_heading
    from asgrad.experiments.papers.summary import format_verdict, wrap
    from asgrad.experiments.papers.verdict import MEASUREMENT_COLUMNS, measurement_rows

    if name is None:
        _list_experiments(reporter)
        return
    with reporter.progress("running") as advance:
        result = reproduce(name, data=data, out=out, overwrite=overwrite, progress=advance)
    reporter.record(run=result.folder, notes=result.notes, complete=result.found.complete)
    reporter.record(title=result.title, setting=result.setting)
    reporter.hint(format_heading(result.title, result.setting) + "\n")
    for note in result.notes:
        reporter.hint(wrap(f"note: {note}"))
    if not result.found.complete:
        exit_interrupted("interrupted. Repeat the command to resume.")
    measurements = measurement_rows(result.verdicts)
    reporter.record(
        results=[dict(zip(MEASUREMENT_COLUMNS, row, strict=True)) for row in measurements],
        substitute=result.substitute,
    )
    if result.notes:
        reporter.hint("")
    for verdict in result.verdicts:
        print(format_verdict(verdict, result.substitute, verbose=reporter.verbose), end="\n\n")
    print(f"Run: {result.folder}")
    if result.figure.exists():
        print(f"Figure: {result.figure}")


def _list_experiments(reporter: Reporter) -> None:
    """Print the name, summary, paper, source and dataset of every experiment."""
    from asgrad._base.catalog import catalogue, first_sentence
    from asgrad.experiments import papers
    from asgrad.experiments.papers.listing import format_experiments

    rows = [
        {
            "name": name,
            "description": first_sentence(cls),
            "reference": cls.reference,  # type: ignore[attr-defined]
            "based_on": cls.based_on,  # type: ignore[attr-defined]
            "data": cls.data,  # type: ignore[attr-defined]
        }
        for name, cls in catalogue(papers).items()
    ]
    reporter.record(results=rows)
    print(format_experiments(rows))
