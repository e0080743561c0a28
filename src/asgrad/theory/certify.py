"""certify: measure what theorems bound along a run, and put their promises beside it."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.engine.replay.replay import make_run_constants
from asgrad.errors import (
    AsgradError,
    check_flag,
    check_integer,
    check_type,
    check_positive,
)
from asgrad.gossip import Gossip
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.recipes import Parts, Recipe, parse_recipe, parts_of
from asgrad.stepsizes import Constant, Stepsize
from asgrad.theorems import GRADIENT, Constants, Promise
from asgrad.theorems.formulas import AnyRun, Delays
from asgrad.theory.certificate import Certificate
from asgrad.theory.consistency import check_plain, of_views
from asgrad.theory.constants import estimate_constants
from asgrad.theory.guarantees import ARRIVALS, SEVERAL, Findings, holder_of, symbols_of_several
from asgrad.theory.iterates import Stages, check_evaluates, check_start, visit
from asgrad.trace import Trace


def certify(
    trace: Trace,
    problem: Problem,
    stepsize: float,
    *,
    constants: Constants | None = None,
    seeds: int | Any = None,
    evaluations: int = 1000,
    along: bool = True,
    n_periods: int | None = None,
) -> Certificate:
    """Measure the mean of ‖∇f(x_t)‖² along a run, and put what theorems promise beside it.

    Parameters
    ----------
    trace : Trace
        The run is computed with the trace's own recipe; theorems are about plain SGD steps, of
        gradients that may have been encoded, or have momentum.
    problem : Problem
        One that evaluates ∇f: for a PyTorch module gradient_norm=True.
    stepsize : float > 0
    constants : Constants, optional
        By default `estimate_constants(problem)`.
    seeds : int or sequence of int, optional
        Of noise and sampled rows, by default the trace's; a number means that seed. Bounds are on
        the mean over all of them.
    evaluations : int >= 1
        How many of the models x_0, …, x_{T−1} are evaluated at most: the first ones all, later ones
        further and further apart, and each stands for those around it.
    along : bool
        Whether σ²_{k,τ} and ν² are computed, which AsGrad's theorems need, and take longest.
    n_periods : int >= 1, optional
        In how many periods; see `variation`.

    Returns
    -------
    Certificate

    Raises
    ------
    AsgradError
        If the run diverged, or took other steps than those of SGD, of which `consistency` measures
        B all the same. Where a constant is missing, the theorem is left out, and says which.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(8, n_workers=2)
    >>> trace = ag.simulate("pure", "linear", n_workers=2, steps=50)
    >>> found = ag.theory.certify(trace, problem, 0.1)
    >>> found.measured < found.rates[0].value
    True
    """
    check_type("certify", "trace", trace, Trace, "ag.Trace.load(path)")
    check_problem("certify", problem)
    check_start("certify", trace, problem)
    stepsize = check_positive("certify", "stepsize", stepsize)
    check_flag("certify", "along", along)
    recipe = _plain(trace)
    if trace.n_steps == 0:
        raise AsgradError("certify: the run must have taken a step, it took none.")
    count = check_integer("certify", "evaluations", evaluations, minimum=1)
    stages = Stages.of(trace.n_steps, count)
    if trace.header.replayable:
        check_evaluates(problem)
    if constants is None:
        constants = estimate_constants(problem)
    check_type(
        "certify", "constants", constants, Constants, "ag.theory.estimate_constants(problem)"
    )
    if n_periods is not None:
        check_integer("certify", "n_periods", n_periods, minimum=1)
    found = Findings(trace, problem, stepsize, constants)
    if not trace.header.replayable:
        return found.of_threads(recipe)
    if trace.header.own_models:
        return found.of_models(recipe, stages, seeds)
    if (trace.jobs.work > 1).any():
        return found.of_several(recipe, stages, seeds)
    if along and recipe.is_direct:
        found.choose_periods(recipe, n_periods)
    elif not along:
        found.left_out.append(
            f"{ARRIVALS.source} and 2: they need σ²_{{k,τ}} and ν²: along=True, or no --quick"
        )
    steps = stages.steps
    models = found.choose_models(recipe, steps)
    seen = np.union1d(steps, [trace.n_steps] if models is None else models.steps)
    visited = visit(trace, problem, stepsize, found.steps(), seeds, evaluated=seen, views=True)
    counts = stages.summed(_counts(trace, problem, recipe, stepsize))
    measured = found.mean_square(visited.norms(steps), counts)
    if recipe.is_direct:  # first, since of equal promises the first is shown
        found.by_parts(recipe)
        found.by_asgrad(visited)
    apart = of_views(visited.result, trace, problem)
    found.by_views(recipe, max(apart.measured, apart.model))
    excess = found.by_strong_convexity(recipe, apart.measured, visited.result.loss[-1])
    excess |= models.excess(visited.result, counts, constants.f_star) if models else {}
    return found.certificate(
        measured,
        steps.size,
        consistency=apart,
        variation=found.variations.get(ARRIVALS.source),
        excess=excess,
    )


def asked_stepsize(trace: Trace, constants: Constants, dim: int) -> float:
    """Return the stepsize that theory asks for, for the steps of a run, in so many dimensions.

    With momentum β theory's stepsize is γ/(1 − β).

    Raises
    ------
    AsgradError
        If no theorem speaks of its recipe, or a constant is missing.
    """
    recipe, n_steps = _plain(trace), max(trace.n_steps, 1)
    if (trace.jobs.work > 1).any():
        return float(SEVERAL.tuned(symbols_of_several(trace, recipe, constants)))
    holder = holder_of(recipe, dim)
    if isinstance(holder, Stepsize) and (trace.contributions.entry >= 0).any():
        holder = None  # its theorems are about gradients that are used once
    found = float(holder.theory_stepsize(constants, n_steps, trace)) if holder else np.nan
    if found == 0:
        raise AsgradError(
            "certify: x_0 is a minimum, from which theory takes no step where gradients are noisy; "
            "say a stepsize: --stepsize."
        )
    if not found > 0:
        raise AsgradError(
            f"certify: asgrad knows no theorem of {trace.header.recipe} that gives a stepsize; say "
            "which: --stepsize."
        )
    return found / recipe.reach


def promised(
    recipe: Any, constants: Constants, n_steps: int, run: AnyRun, stepsize: float
) -> list[Promise]:
    """Return what theorems say of the runs of a recipe, as `HasTheorems.rates` does.

    Without those of AsGrad, for which gradients along the run are needed; `certify` has them too.

    Raises
    ------
    AsgradError
        If no theorem speaks of it, or a constant is missing.
    """
    parts = parse_recipe("certify", recipe)
    changes_steps = parts.beside(Parts(stepsize=parts.stepsize))  # no theorem is about these
    holder = None if changes_steps else holder_of(parts)
    delays = Delays.of(run)
    if isinstance(holder, Stepsize) and parts.method.begin(delays.n_workers, 0).n_entries:
        holder = None  # its theorems are about gradients that are used once
    if holder is None:
        raise AsgradError(f"{parts.label}: asgrad knows no theorem of it.")
    if isinstance(run, Trace) and not run.header.replayable:
        raise AsgradError(
            f"{parts.label}: theorems about it are of gradients at models of the run, and threads "
            "read what others were writing."
        )
    if isinstance(holder, Gossip) and holder.fault_tolerant and delays.wasted_share > 0:
        raise AsgradError(f"{parts.label}: theorems about it are of workers that are always there.")
    return holder.rates(constants, n_steps, run, stepsize, bounds=GRADIENT)


def _plain(trace: Trace) -> Parts:
    """Return the trace's recipe, without its method where only its user can make that.

    Refuse what is not SGD.
    """
    parts = parts_of("certify", trace.recipe, trace.header)
    check_plain("certify", trace, parts, several=trace.header.replayable)
    if isinstance(parts, Recipe):
        return parts
    try:
        return parse_recipe("certify", trace.header.recipe)
    except AsgradError:
        return parts


def _counts(trace: Trace, problem: Problem, recipe: Parts, stepsize: float) -> np.ndarray:
    """Return how much the gradients of each step weigh together, in the mean 1 for most methods."""
    rows, rule = trace.contributions, recipe.stepsize
    if isinstance(rule, Constant):
        if not rows.enter_once:  # then all weigh as much
            return np.ones(trace.n_steps)
        return np.bincount(rows.first_step, rows.weight, trace.n_steps)
    run = make_run_constants(problem, lambda: trace.summary.tau_c, trace.header.bound)
    numbers = rule.numbers(rule.parameters(run))
    delays, which = np.unique(rows.first_step - trace.jobs.read_step[rows.job], return_inverse=True)
    factors = np.array([type(rule).kernel(numbers, stepsize, int(delay)) for delay in delays])
    return np.bincount(rows.first_step, rows.weight * factors[which], trace.n_steps)
