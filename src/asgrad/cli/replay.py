"""The `asgrad replay` command."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from asgrad._display.table_formats import TextTable, print_table
from asgrad._runs.config import ProblemConfig
from asgrad.cli.load_recording import load_recording
from asgrad.cli.optimizer_options import set_optimizer_options
from asgrad.cli.options import (
    EVALUATION,
    METHOD,
    ConfigOption,
    Force,
    Momentum,
    WeightDecay,
    with_options,
)
from asgrad.cli.output import METRICS, describe_problem, format_accuracy
from asgrad.cli.parsing import parse_floats
from asgrad.cli.reporter import Reporter

if TYPE_CHECKING:
    from asgrad import Result


@with_options(ProblemConfig, exclude={"workers"}, show_defaults=False)
def replay(
    reporter: Reporter,
    options: dict[str, Any],
    trace: Annotated[Path, typer.Argument(help="Folder of a trace or of a training run.")],
    stepsizes: Annotated[
        str | None,
        typer.Option(
            "--stepsizes",
            "--lr",
            help="Stepsizes (learning rates), e.g. 0.01,0.1 (default: that of the training run; "
            "for a trace, 1/32 to 4 times 1/L, where L is the smoothness constant).",
            metavar="LIST",
            rich_help_panel=METHOD,
        ),
    ] = None,
    recipe: Annotated[
        str | None,
        typer.Option(
            help="Recipe parts to use instead of the recorded ones, e.g. koloskova+heavy-ball.",
            rich_help_panel=METHOD,
        ),
    ] = None,
    momentum: Momentum = None,
    weight_decay: WeightDecay = None,
    average: Annotated[
        bool,
        typer.Option(
            "--average",
            help="Evaluate a running average of the models instead of the last one.",
            rich_help_panel=EVALUATION,
        ),
    ] = False,
    config: ConfigOption = None,
    force: Force = False,
) -> None:
    """Recompute a recorded run with other stepsizes or another optimizer.

    The order of events stays as recorded in the trace. The problem is that of --config, of the run
    that contains the trace, or else the default of `asgrad train`. If TRACE is a trace rather than
    a whole run, the problem options override it.
    """
    from asgrad._base.specs import label
    from asgrad.engine.replay.replay import replay as replay_trace
    from asgrad.experiments.comparison.planning.initial_grid import POWERS
    from asgrad.methods.parts.stepsizes.base import require_smoothness
    from asgrad.methods.recipes import Parts, parse_replay_parts

    grid = [] if stepsizes is None else parse_floats("stepsizes", stepsizes)
    run = load_recording("replay", trace, config, options)
    header = run.trace.header
    reporter.notes(run.problem)
    if not grid and run.stepsize is not None:
        grid = [run.stepsize]
    if not grid:
        smoothness = require_smoothness("replay", run.problem.smoothness, "--stepsizes 0.01,0.1")
        grid = [2.0**k / smoothness for k in POWERS]
    parts: Parts | str | None = recipe
    if momentum is not None or weight_decay is not None:
        parts = parse_replay_parts("replay", recipe, header)
        parts = set_optimizer_options("replay", parts, momentum, weight_decay)
        recipe = "+".join(map(label, parts.differences_from(Parts()))) or "sgd"
    with reporter.progress("replaying") as advance:
        result = replay_trace(
            run.trace,
            run.problem,
            grid,
            recipe=parts,
            dtype=run.dtype,
            average=average,
            progress=advance,
            force=force,
        )
    reporter.record(
        method=header.recipe, replayed_with=recipe, steps=run.trace.n_steps, seconds=header.end_time
    )
    title = f"{header.recipe}, replayed with {recipe}" if recipe else header.recipe
    if average:
        reporter.record(average=True)
        title += ", averaged model"
    print(
        f"{title}, {run.trace.n_steps} steps, {header.end_time:g} s; "
        f"{describe_problem(run.problem)}"
    )
    reporter.settings(run.config)
    _print_results(reporter, result)
    reporter.accuracy_note(run.problem)
    if result.caveat:
        print(result.caveat)


def _print_results(reporter: Reporter, result: Result) -> None:
    """Print the final metrics for every stepsize."""
    has_test = not math.isnan(result.test_loss[0, 0])
    titles = "stepsize", "status", "final ‖∇f‖", "loss", *["test loss"] * has_test, "accuracy"
    cells = []
    rows = []
    for lane, stepsize in enumerate(result.stepsizes):
        final = {name: getattr(result, name)[-1, lane] for name in METRICS}
        rows.append({"stepsize": stepsize, "status": result.status[lane], **final})
        cells.append(
            [
                f"{stepsize:.4g}",
                result.status[lane],
                _format_number(final["gradient_norm"], ".3e"),
                _format_number(final["loss"], ".5g"),
                *[_format_number(final["test_loss"], ".5g")] * has_test,
                format_accuracy(final["accuracy"]),
            ]
        )
    reporter.record(results=rows)
    print_table(TextTable(titles, cells, n_words=0))


def _format_number(value: float, spec: str) -> str:
    """Return a formatted number, or a dash for NaN, as after divergence."""
    return "—" if math.isnan(value) else format(value, spec)
