"""asgrad replay."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad._utils.progress import progress_bar
from asgrad.cli.load_run import recorded
from asgrad.cli.options import ConfigOf, Insist, numbers, with_options
from asgrad.cli.output import label, print_lanes


@with_options(ProblemConfig, leave_out={"workers"}, of_a_run=True)
def replay(
    options: dict[str, Any],
    trace: Annotated[Path, typer.Argument(help="A trace, or a run that train wrote.")],
    stepsizes: Annotated[
        str | None,
        typer.Option(
            "--stepsizes",
            "--stepsize",
            help="Stepsizes, joined by commas; by default the run's, of a trace 2^k/L, k = -5..2.",
        ),
    ] = None,
    recipe: Annotated[
        str | None,
        typer.Option(help="Parts other than the trace's own, e.g. koloskova+heavy-ball."),
    ] = None,
    config: ConfigOf = None,
    insist: Insist = False,
) -> None:
    """Compute the run that a trace describes, at as many stepsizes as you like.

    The problem is that of the run in which the trace lies, or of --config, else the default of
    train; of a trace the options given here override it.
    """
    from asgrad.engine.replay import replay as run
    from asgrad.experiments.comparison.initial_grid import POWERS
    from asgrad.stepsizes.base import usable_smoothness

    grid = [] if stepsizes is None else numbers("stepsizes", stepsizes)
    read, problem, stepsize, dtype = recorded("replay", trace, config, options)
    if not grid and stepsize is not None:
        grid = [stepsize]
    if not grid:
        smoothness = usable_smoothness("replay", problem.smoothness, "--stepsizes 0.01,0.1")
        grid = [2.0**k / smoothness for k in POWERS]
    with progress_bar("replaying") as tell:
        result = run(read, problem, grid, recipe=recipe, dtype=dtype, progress=tell, force=insist)
    replayed = f"{read.header.recipe}, replayed with {recipe}" if recipe else read.header.recipe
    print(f"{replayed}, {read.n_steps} steps, {read.header.end_time:g} s; {label(problem)}")
    print_lanes(result)
