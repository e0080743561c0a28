"""The certificates of a comparison: what was promised to every method at its best stepsize."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from asgrad._utils.console import new_table, print_untruncated
from asgrad._utils.progress import progress_bar
from asgrad.cli.load_run import check_moved
from asgrad.cli.output import label, print_notes
from asgrad.errors import AsgradError, unknown_name_error


def certify_comparison(
    run: Path,
    options: dict[str, Any],
    method: str | None,
    stepsize: float | None,
    judge_of: Callable[[Any], Callable[..., Any]],
) -> None:
    """Print a line for every method and problem, or all that is to be said of one method.

    `options` says where files of the problems are, if they have moved; `judge_of` returns for a
    problem what makes the certificate of a trace and a stepsize.
    """
    from asgrad._runs.results import first_seeds
    from asgrad.experiments import Comparison
    from asgrad.theory.consistency import NotPlainError, consistency

    found = Comparison.load(run)
    first = first_seeds(found.traces)
    if method is not None and method not in first:
        raise unknown_name_error(f"method of {run}", method, first)
    lines = [line for line in found.lines if method in (None, line.method)]
    problems = _problems(run, options, [panel.name for panel in found.panels])
    if options:
        for name, then in found.origin["identity"]["problems"].items():
            check_moved("certify", run, then, problems[name])
    n_made = 0
    for panel in found.traced:
        judge = judge_of(problems[panel.name])
        rows, silent = [], []
        with progress_bar("certifying") as tell:
            mine = [line for line in lines if line.panel == panel.name]
            for line in mine:
                try:
                    used = stepsize or line.stepsize
                    if math.isnan(used):
                        raise AsgradError("it diverged at every stepsize.")
                    trace = found.traces[line.method, first[line.method]]
                    rows.append((line.method, judge(trace, stepsize=used)))
                except AsgradError as error:  # the others have their certificates all the same
                    silent.append(f"no certificate of {line.method}: {error}")
                    if isinstance(error, NotPlainError):
                        with suppress(AsgradError):  # at a stepsize that is given it may diverge
                            silent.append(f"  {consistency(trace, problems[panel.name], used)}")
                tell(1 / len(mine))
        n_made += len(rows)
        print(panel.title)
        if rows and method is None:
            _print_table(rows)
        elif rows:
            print(*(f"{made.constants}\n{made}" for _, made in rows), sep="\n")
        print(*silent, sep="\n", end="\n" * (1 + bool(silent)))
    if not n_made:
        raise AsgradError(f"certify: of {run} there is no certificate, for the reasons above.")
    if len(found.traced) < len(found.panels):
        print("Where problems have worker times of their own, traces of the first are kept.")
    if method is None:
        print(
            "Methods stand at their best stepsizes, with their first seed; ~: up to constant "
            "factors.\nAll terms and conditions of one: --method NAME"
        )


def _problems(run: Path, options: dict[str, Any], panels: list[str]) -> dict[str, Any]:
    """Return the problems of a comparison by panel, as what stands beside it has them."""
    from asgrad._runs.config import CompareConfig
    from asgrad._runs.folder import CONFIG, SETTINGS, check_config
    from asgrad.papers.reproduce import problems_of

    if (run / SETTINGS).is_file():
        return problems_of(run, panels, options.get("data"))
    if not (run / CONFIG).is_file():
        raise AsgradError(
            f"certify: {run} was not made by asgrad compare, and names no problem; in Python it is "
            "ag.theory.certify(comparison.traces[method, seed], problem, stepsize)."
        )
    config = CompareConfig.read(check_config(run, "compare"), {**options, "gradient_norm": True})
    built = config.build_problems()
    problems = built if isinstance(built, dict) else {"": built}
    print_notes(*problems.values())
    return problems


def _print_table(rows: list[tuple[str, Any]]) -> None:
    """Print the best promise of every certificate beside what was measured."""
    table = new_table("method", "stepsize", "mean ‖∇f‖²", "promised", "theorem's stepsize")
    table.add_column("what fails, or the theorem")
    for method, made in rows:
        numbers = [f"{made.stepsize:.3g}", f"{made.measured:.3g}"]
        if not made.rates:
            table.add_row(method, *numbers, "—", "—", "no theorem speaks of this run")
            continue
        best = made.rates[0]
        order = "~ " if best.theorem.up_to_constants else ""
        promise = f"{order}{best.value:.3g}" if best.holds else "—"
        failing = (each for each in best.conditions if not each.holds)
        why = "; ".join(f"{each.formula} ({each.left:.3g})" for each in failing)
        own = f"{best.own_stepsize:.3g}"
        table.add_row(method, *numbers, promise, own, why or best.theorem.source)
    print_untruncated(table)


def certify_schedules(
    run: Path, moved: dict[str, Any], rule: str | None, stepsize: float | None, known: Callable
) -> None:
    """Print B, and what it promises, of runs in rounds: all, or that of one rule.

    `known` returns the constants of a problem; `moved` says where files are now.
    """
    from asgrad._runs.elastic_folder import load_elastic_runs
    from asgrad.elastic.rules import rule_of

    stored = load_elastic_runs(run)
    runs = [each for each in stored.runs if rule is None or each.rule == rule_of("certify", rule)]
    if not runs:
        rules = ", ".join(each.rule.label for each in stored.runs)
        raise AsgradError(f"certify: --method must be a rule of {run}, one of {rules}, got {rule}.")
    if stepsize not in (None, runs[0].stepsize):
        raise AsgradError(
            f"certify: --stepsize must be the run's own, {runs[0].stepsize:g}, on which it depends "
            f"which layers came late, got {stepsize:g}; leave it out."
        )
    problem = stored.config.model_copy(update=moved).build_problem()
    check_moved("certify", run, stored.problem, problem)
    print_notes(problem)
    try:
        constants = known(problem)
    except AsgradError:  # B needs none
        print(*(f"{each.rule.label}: {each.consistency}" for each in runs), sep="\n")
        raise
    print(f"{label(problem)}, {runs[0].steps[-1]} steps, stepsize {runs[0].stepsize:g}")
    print(constants)
    for each in runs:
        print(f"\n{each.rule.label}\n{promised(each, problem, constants)}")


def promised(run: Any, problem: Any, constants: Any = None) -> str:
    """Return what a run in rounds has achieved, its B, and what that promises."""
    squares, n_steps = run.gradient_norm[:-1] ** 2, run.steps[-1]
    mean = float(squares @ (run.steps[1:] - run.steps[:-1]) / n_steps)  # each until the next
    achieved = f"= {mean:.4g} over {squares.size} of {n_steps} steps"
    if squares.size == 1 < n_steps:
        achieved = "is not known: processes are not evaluated while they train"
    elif math.isnan(mean):
        achieved = (
            "is not known: ∇f was not evaluated, as that of a network is with --gradient-norm"
        )
    try:
        promise = run.promise(problem, constants)
        says = "promised" if promise.holds else "no promise, since a condition fails:"
        says += f" {promise}"
    except AsgradError as error:
        says = f"says nothing here: {error}"
    return f"mean ‖∇f(x_t)‖² {achieved}\n{run.consistency}\n{says}"
