"""asgrad verify."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad.cli.options import with_options
from asgrad.cli.output import print_notes
from asgrad.errors import AsgradError


@with_options(ProblemConfig, only=("data", "test", "x0"), of_a_run=True)
def verify(
    options: dict[str, Any],
    run: Annotated[Path, typer.Argument(help="A run that train wrote.")],
) -> None:
    """Compute a run that train wrote anew from its trace, and compare the bits of its models.

    The options say where files of the problem are, if they have moved.
    """
    from asgrad._runs.elastic_folder import reject_elastic_run
    from asgrad._runs.flower_folder import is_flower_run, verify_flower_run
    from asgrad._runs.train_folder import is_training
    from asgrad._runs.train_run import StoredTraining
    from asgrad.trace.parquet import is_trace

    reject_elastic_run(run)
    if is_flower_run(run):
        step = verify_flower_run(run)
        print(f"{run}: the replay gives back the model of step {step} bit for bit.")
        return
    if run.name == "trace" and is_training(run.absolute().parent):
        run = run.absolute().parent
    if is_trace(run):
        raise AsgradError(f"verify: {run} is no run that train wrote; there is no model to verify.")
    stored = StoredTraining.load(run)
    problem = stored.config.model_copy(update=options).build_problem()
    print_notes(problem)
    steps = stored.verify(problem)
    print(
        f"{run}: the replay gives back the run bit for bit: {len(steps)} models compared, from "
        f"step {steps[0]} to {steps[-1]}."
    )
