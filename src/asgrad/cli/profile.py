"""asgrad profile."""

from __future__ import annotations

import shlex
import sys
from typing import Annotated, Any

import typer

from asgrad._runs.config import TrainConfig
from asgrad.cli.options import Config, Out, Overwrite, with_options
from asgrad.cli.output import label, print_failures, print_times, progress_callbacks
from asgrad.errors import check_positive

_OF_A_RUN = {
    *("stepsize", "steps", "until_time", "target", "max_refused", "evaluate_every"),
    *("checkpoint_seconds", "checkpoint_steps", "out"),
}
"""What does not matter where only times are measured."""


@with_options(TrainConfig, leave_out=_OF_A_RUN)
def profile(
    options: dict[str, Any],
    config: Config = None,
    seconds: Annotated[float, typer.Option(help="How long to measure.")] = 60.0,
    out: Out = None,
    overwrite: Overwrite = False,
) -> None:
    """Measure how long each worker takes for a gradient; compare can then simulate on them.

    Of a recipe it takes what workers have to do, local steps and compression.

    What is written is a trace: runs/profile, runs/profile-2, ... unless --out says where.
    """
    from asgrad._runs.train_run import profile as measure
    from asgrad._utils.files import check_target, reserve_free_name
    from asgrad._utils.registry import label as text_of
    from asgrad.times import FromRun
    from asgrad.times.measured import measured_times
    from asgrad.trace.parquet import TRACE, is_trace

    check_positive("profile", "seconds", seconds)
    settings = TrainConfig.read(config, options)
    if out is None:
        folder = reserve_free_name("runs/profile")
    else:
        folder = check_target(out, TRACE, overwrite=overwrite)
    built = settings.build_problem()
    with progress_callbacks("profile") as callbacks:
        done = measure(settings, built, seconds, **callbacks)
    trace, interrupted = done.trace, done.status == "interrupted"
    if interrupted and overwrite and is_trace(folder):  # what is whole is worth more
        folder, overwrite = reserve_free_name(f"{folder}-interrupted"), False
    folder = trace.save(folder, overwrite=overwrite, elsewhere=True)
    print_failures(done)
    print(f"{label(built)}, {settings.on}: {trace.header.end_time:.3g} s measured")
    if (trace.jobs.work > 1).any():
        print("Seconds are of one gradient, of which a job has several.")
    print_times(measured_times(trace))
    times = shlex.quote(text_of(FromRun(str(folder))))
    print(f"Compare methods on these workers: asgrad compare --times {times}")
    if interrupted:
        print("asgrad: interrupted; what was measured until then is kept.", file=sys.stderr)
        raise typer.Exit(130)
