"""The `asgrad certify` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad.cli.certify_elastic import certify_elastic_runs
from asgrad.cli.certify_output import (
    CertifyOptions,
    certify_comparison,
    certify_run,
)
from asgrad.cli.load_recording import load_recording, reject_problem_options
from asgrad.cli.options import ConfigOption, with_options
from asgrad.cli.reporter import Reporter
from asgrad.errors import AsgradError, check_positive, short_repr


@with_options(ProblemConfig, exclude={"workers", "gradient_norm"}, show_defaults=False)
def certify(
    reporter: Reporter,
    options: dict[str, Any],
    run: Annotated[
        Path, typer.Argument(help="Folder written by compare, train, elastic or simulate.")
    ],
    method: Annotated[
        str | None,
        typer.Option(help="Show the details of this compared method or elastic scheduling rule."),
    ] = None,
    stepsize: Annotated[
        float | None,
        typer.Option(
            "--stepsize",
            "--lr",
            help="Stepsize (learning rate) to check (default: that of the run; for a simulated "
            "trace, the one that theory prescribes).",
        ),
    ] = None,
    constants: Annotated[
        str,
        typer.Option(
            help="Known problem constants to use instead of estimates, e.g. f_star=0,smoothness=4.",
            show_default=False,
        ),
    ] = "",
    quick: Annotated[
        bool,
        typer.Option("--quick", help="Skip the slow bounds that need gradients along the run."),
    ] = False,
    config: ConfigOption = None,
) -> None:
    """Report what limits a run, and check it against convergence theorems.

    The run is replayed without noise, without staleness and without heterogeneity, and one sentence
    names the cause that dominates. The best bound that applies follows, with what would lower it.
    --verbose lists every bound, with the conditions that fail. So does --json, but its keys
    theorems, bounds and largest_stepsize omit the trace bound, and tail_bounds is a separate key.

    A run stores its problem. For a trace from `asgrad simulate`, give the problem with --config or
    the problem options.
    """
    from asgrad._runs.kind import read_kind

    certify_options = CertifyOptions(method, stepsize, _parse_constants(constants), quick)
    if stepsize is not None:
        check_positive("certify", "stepsize", stepsize)
    certifiers = {"elastic": certify_elastic_runs, "comparison": certify_comparison}
    if certify_all := certifiers.get(read_kind(run) or ""):
        reject_problem_options("certify", run, config, options)
        certify_all(reporter, run, options, certify_options)
    elif method is not None and run.exists():  # a missing folder is reported when it is loaded
        raise AsgradError(
            f"certify: --method needs a comparison or an elastic run, got {run}; remove it."
        )
    else:
        recording = load_recording("certify", run, config, options, with_norms=True)
        certify_run(reporter, recording, certify_options)


def _parse_constants(text: str) -> dict[str, float]:
    """Return the values of a comma-separated list of name=value pairs."""
    try:
        pairs = [item.split("=") for item in text.split(",") if item.strip()]
        return {name.strip(): float(value) for name, value in pairs}
    except ValueError:
        raise AsgradError(
            f"constants: must be name=value pairs separated by commas, got {short_repr(text)}."
        ) from None
