"""Output of `asgrad certify` for elastic runs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from asgrad.cli.certify_output import CertifyOptions
from asgrad.cli.load_recording import check_same_problem
from asgrad.cli.output import describe_problem
from asgrad.cli.reporter import Reporter
from asgrad.cli.theorem_applicability import run_to_json, summarize_runs
from asgrad.errors import AsgradError

if TYPE_CHECKING:
    from asgrad.methods.theorems import Constants, Guarantee
    from asgrad.problems import Problem
    from asgrad.theory.applicability import Applicability
    from asgrad.training.elastic import ElasticResult


def certify_elastic_runs(
    reporter: Reporter, run: Path, files: dict[str, str], options: CertifyOptions
) -> None:
    """Print the consistency constant and convergence bound of each rule of an elastic run.

    `files` holds the new locations of data files that have moved.
    """
    from asgrad.training.elastic.rules import parse_rule
    from asgrad.training.elastic.run_folder import load_elastic_runs

    stored = load_elastic_runs(run)
    rule = None if options.method is None else parse_rule("certify", options.method)
    results = [result for result in stored.runs if rule is None or result.rule == rule]
    if not results:
        rules = ", ".join(result.rule.label for result in stored.runs)
        raise AsgradError(
            f"certify: --method must be a rule of {run}, one of {rules}, got {options.method}."
        )
    stepsize = results[0].stepsize
    if options.stepsize not in (None, stepsize):
        raise AsgradError(
            f"certify: --stepsize must be the run's stepsize, {stepsize:g}, because it determined "
            f"which layers were late, got {options.stepsize:g}; remove it."
        )
    problem = stored.config.model_copy(update=files).build_problem()
    check_same_problem("certify", run, stored.problem, problem)
    try:
        constants = options.get_constants(problem)
    except AsgradError:  # B can be shown without the constants
        print(*(f"{result.rule.label}: {result.consistency}" for result in results), sep="\n")
        raise
    assessed = [(r.rule.label, _assess_elastic_run(r, problem, constants)) for r in results]
    summary = summarize_runs(assessed)
    reporter.record(summary=summary, results=[run_to_json(*pair) for pair in assessed])
    print(summary)
    reporter.notes(problem)
    print(f"{describe_problem(problem)}, {results[0].steps[-1]} steps, stepsize {stepsize:g}")
    reporter.settings(stored.config)
    print(constants)
    for result in results:
        print(f"\n{result.rule.label}\n{describe_elastic_bound(result, problem, constants)}")


def describe_elastic_bound(
    run: ElasticResult, problem: Problem, constants: Constants | None = None
) -> str:
    """Return the mean squared gradient norm, consistency constant and bound of an elastic run."""
    from asgrad.theory.certificate import BELOW_MEASURED_NOTE

    squared_norms, n_steps = run.gradient_norm[:-1] ** 2, run.steps[-1]
    # Each evaluation is weighted by the number of steps until the next one.
    mean = float(squared_norms @ (run.steps[1:] - run.steps[:-1]) / n_steps)
    measured = f"= {mean:.4g} over {squared_norms.size} of {n_steps} steps"
    is_measured = not squared_norms.size == 1 < n_steps
    if not is_measured:
        measured = "is unknown: runs with --real are not evaluated during training"
    elif math.isnan(mean):
        measured = "is unknown: neural networks evaluate it only with --gradient-norm"
    try:
        bound = run.guarantee(problem, constants)
        text = f"bound: {bound}" if bound.holds else f"no guarantee, a condition fails: {bound}"
        if bound.holds and is_measured and mean > bound.value * (1 + 1e-9):
            text += f"\n{BELOW_MEASURED_NOTE}"
    except AsgradError as error:
        text = f"not applicable: {error}"
    return f"mean ‖∇f(x_t)‖² {measured}\n{run.consistency}\n{text}"


def _assess_elastic_run(
    run: ElasticResult, problem: Problem, constants: Constants
) -> Applicability:
    """Return whether the convergence theorem applies to an elastic run."""
    from asgrad.methods.theorems.constants import describe_assumptions
    from asgrad.theory.applicability import Applicability, assess_bounds

    if constants.unmet:
        return Applicability(run.stepsize, [], unmet=describe_assumptions(constants))

    def get_bounds(stepsize: float) -> Sequence[Guarantee]:
        with suppress(AsgradError):
            return [replace(run, stepsize=stepsize).guarantee(problem, constants)]
        return []

    return assess_bounds(get_bounds(run.stepsize), run.stepsize, get_bounds)
