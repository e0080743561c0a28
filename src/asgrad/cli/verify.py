"""The `asgrad verify` command."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from asgrad._base.migrations.corrections import ROUNDING_NOTE
from asgrad._runs.config import ProblemConfig
from asgrad._runs.config_paths import FILE_KEYS
from asgrad.cli.options import with_options
from asgrad.cli.reporter import Reporter
from asgrad.errors import AsgradError

if TYPE_CHECKING:
    from asgrad.problems import Problem


@with_options(ProblemConfig, only=FILE_KEYS, show_defaults=False)
def verify(
    reporter: Reporter,
    options: dict[str, Any],
    run: Annotated[Path, typer.Argument(help="Folder of a training run.")],
) -> None:
    """Check that replaying a training run reproduces its models bit for bit.

    This holds on the same kind of processor. A run that another release began may agree only
    within a tolerance. Give --data, --test or --x0 only if the run's files have moved.
    """
    from asgrad._run_kinds import find_reader
    from asgrad.trace.parquet import is_trace
    from asgrad.training.run_folder import TRAINING
    from asgrad.training.stored_run import verify_training

    configs: list[ProblemConfig] = []

    def build_problem(config: ProblemConfig) -> Problem:
        configs.append(config)
        reporter.notes(problem := config.model_copy(update=options).build_problem())
        return problem

    if run.name == "trace" and TRAINING.is_at(run.absolute().parent):
        run = run.absolute().parent
    reader = find_reader(run)
    verifier = reader.verify if reader else None
    if not verifier and not find_reader(run, needs_trace=True) and is_trace(run):
        raise AsgradError(
            f"verify: {run} is a trace without a model; pass a folder written by asgrad train."
        )
    steps, tolerance, error = (verifier or verify_training)(run, build_problem)
    reporter.record(run=run, verified_steps=steps, tolerance=tolerance, relative_error=error)
    for config in configs:
        reporter.settings(config)
    agreement = "bit for bit"
    if tolerance:
        print(f"{run} {ROUNDING_NOTE}.")
        agreement = f"within the relative tolerance {tolerance:g} (largest error {error:.1e})"
    compared = f"{len(steps)} models compared, from step {steps[0]} to {steps[-1]}"
    if len(steps) == 1:
        compared = f"the model of step {steps[0]} compared"
    print(f"{run}: the replay reproduces the run {agreement}: {compared}.")
