"""The `asgrad simulate` command."""

from __future__ import annotations

import os
from typing import Annotated, Any

import typer

from asgrad.cli.options import DURATION, WORKERS, Force, Out, Overwrite, with_options
from asgrad.cli.output import print_trace
from asgrad.cli.reporter import Reporter
from asgrad.experiments.comparison.config import CompareConfig


@with_options(CompareConfig, only=("times", "workers"))
def simulate(
    reporter: Reporter,
    options: dict[str, Any],
    recipe: Annotated[
        str,
        typer.Argument(help="Method, e.g. asgd or ringmaster:max_delay=8; see `asgrad methods`."),
    ],
    *,
    steps: Annotated[
        int | None,
        typer.Option(
            help="Stop after this many model updates (default: 1000 if no limit is given).",
            rich_help_panel=DURATION,
        ),
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option(help="Stop after this many completed jobs.", rich_help_panel=DURATION),
    ] = None,
    gradients: Annotated[
        int | None,
        typer.Option(help="Stop after this many delivered gradients.", rich_help_panel=DURATION),
    ] = None,
    until_time: Annotated[
        float | None,
        typer.Option(help="Stop after this many simulated seconds.", rich_help_panel=DURATION),
    ] = None,
    seed: Annotated[
        int,
        typer.Option(
            help="Random seed of worker times and the method's choices.", rich_help_panel=WORKERS
        ),
    ] = 0,
    out: Out = None,
    overwrite: Overwrite = False,
    force: Force = False,
) -> None:
    """Simulate the timing of a method: delays, idle time and dropped gradients.

    No gradients are computed. With --out, the order of events is saved as a trace, which
    `asgrad replay` can apply to any problem.
    """
    from asgrad._base.atomic_folders import check_target
    from asgrad.engine.simulation import simulate as simulate_trace
    from asgrad.times import known_workers, parse_times
    from asgrad.trace.parquet import TRACE

    if steps is jobs is gradients is until_time is None:
        steps = 1000
    if out is not None:  # fail before simulating, not after it
        out = os.path.expanduser(out)
        check_target(out, TRACE, overwrite=overwrite)
    times = parse_times("simulate", options.get("times", "linear"))
    reporter.times_notes(options.get("times"))
    with reporter.progress("simulating") as advance:
        trace = simulate_trace(
            recipe,
            times,
            n_workers=options.get("workers", known_workers(times) or 10),
            steps=steps,
            jobs=jobs,
            gradients=gradients,
            until_time=until_time,
            seed=seed,
            progress=advance,
            force=force,
        )
    print_trace(reporter, trace)
    if out is not None:
        folder = trace.save(out, overwrite=overwrite, fallback=True)
        reporter.record(run=folder)
        print(f"Trace: {folder}")
