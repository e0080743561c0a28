"""The `asgrad verify` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad._runs.config_paths import FILE_KEYS
from asgrad.cli.options import with_options
from asgrad.cli.reporter import Reporter
from asgrad.errors import AsgradError


@with_options(ProblemConfig, only=FILE_KEYS, show_defaults=False)
def verify(
    reporter: Reporter,
    options: dict[str, Any],
    run: Annotated[Path, typer.Argument(help="Folder of a training run.")],
) -> None:
    """Check that replaying a training run reproduces its models bit for bit.

    This holds on the same kind of processor. A run of a release with other arithmetic is checked
    within a tolerance. Give --data, --test or --x0 only if the run's files have moved.
    """
    from asgrad.elastic.run_folder import reject_elastic_run
    from asgrad.flower.run_folder import is_flower_run, verify_flower_run
    from asgrad.serving.run_folder import is_served_run, verify_served_run
    from asgrad.trace.parquet import is_trace
    from asgrad.training.run_folder import is_training
    from asgrad.training.stored_run import StoredTraining

    reject_elastic_run(run)
    if is_flower_run(run):
        step = verify_flower_run(run)
        reporter.record(run=run, verified_steps=[step])
        print(f"{run}: the replay reproduces the model of step {step} bit for bit.")
        return
    if is_served_run(run):
        steps = verify_served_run(run)
        reporter.record(run=run, verified_steps=steps)
        print(f"{run}: the replay reproduces the run bit for bit, up to step {steps[-1]}.")
        return
    if run.name == "trace" and is_training(run.absolute().parent):
        run = run.absolute().parent
    if is_trace(run):
        raise AsgradError(
            f"verify: {run} is a trace without a model; pass a folder written by asgrad train."
        )
    stored = StoredTraining.load(run)
    problem = stored.config.model_copy(update=options).build_problem()
    reporter.notes(problem)
    steps, tolerance, error = stored.compare_with_replay(problem)
    reporter.record(run=run, verified_steps=steps, tolerance=tolerance, relative_error=error)
    reporter.settings(stored.config)
    agreement = "bit for bit"
    if tolerance:
        print(f"{run} began under an earlier release, whose arithmetic rounds differently.")
        agreement = f"within the relative tolerance {tolerance:g} (largest error {error:.1e})"
    print(
        f"{run}: the replay reproduces the run {agreement}: {len(steps)} models compared, from "
        f"step {steps[0]} to {steps[-1]}."
    )
