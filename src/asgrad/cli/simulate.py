"""asgrad simulate."""

from __future__ import annotations

import os
from typing import Annotated, Any

import typer

from asgrad._runs.config import CompareConfig
from asgrad._utils.progress import progress_bar
from asgrad.cli.options import Insist, Out, Overwrite, with_options
from asgrad.cli.output import print_summary


@with_options(CompareConfig, only=("times", "workers"))
def simulate(
    options: dict[str, Any],
    recipe: Annotated[str, typer.Argument(help="METHOD[:PARAMETERS][+PART]…, see asgrad methods.")],
    steps: Annotated[
        int | None,
        typer.Option(help="Stop after this many server steps; 1000 where no limit is given."),
    ] = None,
    jobs: Annotated[int | None, typer.Option(help="Stop after this many arrivals.")] = None,
    until_time: Annotated[
        float | None, typer.Option(help="Stop at this time, in seconds of the workers.")
    ] = None,
    seed: Annotated[int, typer.Option(help="Fixes worker times and the method's choices.")] = 0,
    out: Out = None,
    overwrite: Overwrite = False,
    insist: Insist = False,
) -> None:
    """Play a method in virtual time; write its trace with --out, print what can be read off it."""
    from asgrad._utils.files import check_target
    from asgrad.engine.simulation import simulate as run
    from asgrad.times import known_workers, parse_times
    from asgrad.trace.parquet import TRACE

    if steps is jobs is until_time is None:
        steps = 1000
    if out is not None:  # before the work, not after it
        out = os.path.expanduser(out)
        check_target(out, TRACE, overwrite=overwrite)
    times = parse_times("simulate", options.get("times", "linear"))
    with progress_bar("simulating") as tell:
        trace = run(
            recipe,
            times,
            n_workers=options.get("workers", known_workers(times) or 10),
            steps=steps,
            jobs=jobs,
            until_time=until_time,
            seed=seed,
            progress=tell,
            force=insist,
        )
    print_summary(trace)
    if out is not None:
        print(f"Trace: {trace.save(out, overwrite=overwrite, elsewhere=True)}")
