"""The weights with which a run applies its gradients, including the stepsize rule's factors."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad.methods.parts.stepsizes import Constant, StatefulStepsize, Stepsize
from asgrad.methods.parts.stepsizes.base import compute_factors
from asgrad.methods.recipes import RunConstants
from asgrad.trace import Trace


def is_constant(rule: Stepsize) -> bool:
    """Return True for the constant rule, but not for a subclass that computes other factors."""
    return isinstance(rule, Constant) and type(rule).kernel is Constant.kernel


def compute_gradient_weights(
    trace: Trace, rule: Stepsize, stepsize: float, get_smoothness: Callable[[], float]
) -> np.ndarray:
    """Return the weight of each row of `trace.contributions`, times the factor of `rule`.

    `get_smoothness` is called only if the rule needs L and neither it nor the trace stores one.
    """
    rows = trace.contributions
    if is_constant(rule):
        return rows.weight
    run = RunConstants(
        trace.header.constants,
        concurrency=lambda: trace.summary.tau_c,
        n_workers=lambda: trace.n_workers,
        smoothness=get_smoothness,
    )
    delays = rows.first_step - trace.jobs.read_step[rows.job]
    if isinstance(rule, StatefulStepsize):  # it sees each gradient once, in the replay's order
        order = np.lexsort((rows.entry, rows.first_step))
        order = order[(rows.first_step == trace.first_steps[rows.job])[order]]
        by_job = np.zeros(trace.n_jobs)
        by_job[rows.job[order]] = compute_factors(rule, run, stepsize, delays[order])
        factors = by_job[rows.job]
    else:
        factors = compute_factors(rule, run, stepsize, delays)
    return np.asarray(rows.weight * factors)
