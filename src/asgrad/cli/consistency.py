"""asgrad consistency."""

from __future__ import annotations

import math
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad._utils.console import new_table, print_untruncated
from asgrad._utils.progress import progress_bar
from asgrad.cli.options import Config, with_options
from asgrad.cli.output import label, print_notes
from asgrad.errors import pluralize


@with_options(ProblemConfig, leave_out={"gradient_norm"})
def consistency(
    options: dict[str, Any],
    config: Config = None,
    systems: Annotated[
        str | None,
        typer.Option(
            help="Recipes, and schemes by which threads share the model; joined by spaces; by "
            "default all that docs/elastic.md has."
        ),
    ] = None,
    stepsize: Annotated[float, typer.Option(help="γ of all.")] = 0.05,
    steps: Annotated[int, typer.Option(help="Updates of the model.")] = 2000,
    seed: Annotated[int, typer.Option(help="Fixes rows and noise.")] = 0,
) -> None:
    """Measure how far workers' views are from the model, system after system, beside bounds.

    Faults, compression, asynchrony, threads that share the model: see docs/elastic.md.
    """
    from asgrad.experiments.consistency import SystemResult
    from asgrad.experiments.consistency import systems as measure

    problem = ProblemConfig.read(config, options).build_problem()
    print_notes(problem)
    print(f"{label(problem)}, {steps} steps, γ = {stepsize:g}")
    names, found = None if systems is None else systems.split(), list[SystemResult]()
    try:
        with progress_bar("measuring") as tell:
            measured = measure(problem, stepsize, names, steps=steps, seed=seed, progress=tell)
            found.extend(measured)
    finally:
        if found:  # also of what Ctrl-C has ended
            _print(found)


def _print(found: list[Any]) -> None:
    """Print what systems came to."""
    table = new_table(
        "system", "B measured", "typical", "bound", "ratio", "t_mix", "lost or late", "loss",
        "updates/s",
    )  # fmt: skip
    for one in found:
        b = one.consistency
        table.add_row(
            one.name,
            f"{b.measured:.3g}",
            f"{b.typical:.3g}",
            "none" if b.bound == math.inf else f"{b.bound:.3g}",
            "" if math.isnan(b.ratio) else f"{b.ratio:.2g}",
            "" if b.mixing_time == math.inf else f"{b.mixing_time:g}",
            str(b.n_missed or ""),
            f"{one.loss:.4g}",
            "" if math.isnan(one.speed) else f"{one.speed:.0f}",
        )
    print_untruncated(table)
    for one in found:
        if one.consistency.bound == math.inf:
            print(f"{one.name}: nothing bounds B, {one.consistency.formula}.")
        if one.n_unused:
            print(
                f"{one.name}: {pluralize(one.n_unused, 'worker')} had no part in any step; if "
                "they have rows of their own, those were not seen. Take more --steps."
            )
