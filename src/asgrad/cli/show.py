"""asgrad show."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from asgrad.cli.output import print_schedules, print_summary, print_table, print_training


def show(
    run: Annotated[Path, typer.Argument(help="A folder that another command wrote.")],
) -> None:
    """Print the table of a finished comparison, how a training ended, or what a trace holds."""
    from asgrad._runs.elastic_folder import is_elastic_run, load_elastic_runs
    from asgrad._runs.load import load_traced_run
    from asgrad._runs.train_run import StoredTraining
    from asgrad.trace import Trace

    if is_elastic_run(run):
        print_schedules(load_elastic_runs(run).runs)
        return
    found = load_traced_run(run)
    if isinstance(found, StoredTraining):
        print_training(str(run), found)
    elif isinstance(found, Trace):
        print_summary(found)
    else:
        print_table(found)
