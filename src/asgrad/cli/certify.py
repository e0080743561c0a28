"""asgrad certify."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from asgrad._runs.config import ProblemConfig
from asgrad.cli.certificates import certify_comparison, certify_schedules
from asgrad.cli.load_run import recorded, refuse_other_problem
from asgrad.cli.options import ConfigOf, with_options
from asgrad.cli.output import label
from asgrad.errors import AsgradError, check_positive, short_repr


@with_options(ProblemConfig, leave_out={"workers", "gradient_norm"}, of_a_run=True)
def certify(
    options: dict[str, Any],
    run: Annotated[Path, typer.Argument(help="A run of compare, train or schedule; a trace.")],
    method: Annotated[
        str | None,
        typer.Option(help="Of several methods, or rules: that of which all is shown."),
    ] = None,
    stepsize: Annotated[
        float | None,
        typer.Option(help="By default the run's, else the one that theory asks for."),
    ] = None,
    constants: Annotated[
        str, typer.Option(help="Constants that you know, e.g. f_star=0,smoothness=4.")
    ] = "",
    quick: Annotated[
        bool, typer.Option("--quick", help="Leave out AsGrad's theorems, which take longest.")
    ] = False,
    config: ConfigOf = None,
) -> None:
    """Put what theorems promise for a run beside what it achieved, term by term.

    Of a comparison every method has a line, at its best stepsize. The problem is that of the run;
    of a trace alone --config or the options given here say it.
    """
    from asgrad._runs.compare_io import is_comparison
    from asgrad._runs.elastic_folder import is_elastic_run
    from asgrad.theory import certify as measure
    from asgrad.theory import estimate_constants
    from asgrad.theory.certify import asked_stepsize
    from asgrad.theory.consistency import NotPlainError, consistency

    given = _given(constants)
    if stepsize is not None:
        check_positive("certify", "stepsize", stepsize)

    def known_of(problem: Any) -> Any:
        """Return the constants of a problem, with those that are given."""
        others = {name: value for name, value in given.items() if name != "f_star"}
        return estimate_constants(problem, f_star=given.get("f_star")).replace(**others)

    def judge_of(problem: Any) -> Any:
        """Return what makes the certificate of a trace and a stepsize on a problem."""
        return partial(measure, problem=problem, constants=known_of(problem), along=not quick)

    if is_elastic_run(run):
        refuse_other_problem("certify", run, config, options)
        certify_schedules(run, options, method, stepsize, known_of)
        return
    if is_comparison(run):
        refuse_other_problem("certify", run, config, options)
        certify_comparison(run, options, method, stepsize, judge_of)
        return
    if method is not None and run.exists():  # what is not there is refused below
        raise AsgradError(f"certify: --method is for comparisons, and {run} is none; leave it out.")
    trace, problem, used, _ = recorded("certify", run, config, options, with_norms=True)
    if used and not trace.header.replayable and stepsize not in (None, used):
        raise AsgradError(
            f"certify: --stepsize must be the run's own, {used:g}, since nobody can compute it "
            f"again with another, got {stepsize:g}; leave it out."
        )
    judge = judge_of(problem)
    known = judge.keywords["constants"]
    if stepsize is None:
        stepsize = used or asked_stepsize(trace, known, problem.dim)
    try:
        found = str(judge(trace, stepsize=stepsize))
    except NotPlainError as error:
        found = f"{consistency(trace, problem, stepsize)}\nsays nothing more here: {error}"
    print(f"{trace.header.recipe}, {trace.n_steps} steps; {label(problem)}")
    print(known)
    print(found)


def _given(text: str) -> dict[str, float]:
    """Return the constants of a list name=value, joined by commas."""
    try:
        pairs = [piece.split("=") for piece in text.split(",") if piece.strip()]
        return {name.strip(): float(value) for name, value in pairs}
    except ValueError:
        raise AsgradError(
            f"constants: write them as name=value, joined by commas, got {short_repr(text)}."
        ) from None
