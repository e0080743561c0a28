"""A convergence bound for one trace that holds for every smooth function.

The proof and the notation are in docs/reference/derivations.md.

The search finds the m and c ≥ 0.001 with the smallest bound, to about 1%. It accepts a pair only
after a Cholesky factorization has succeeded. That test is in floating point, with a relative margin
of 1e-10 on the diagonal.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
from scipy import sparse
from threadpoolctl import threadpool_limits

from asgrad._base.specs import label
from asgrad.errors import AsgradError, check_positive, check_type
from asgrad.methods.recipes import Parts, parse_trace_parts
from asgrad.methods.theorems import Constants, Guarantee, Symbols, Theorem
from asgrad.methods.theorems.theorem import UNBIASED
from asgrad.theory.definiteness import find_nonpositive_direction
from asgrad.theory.order_bound import (
    ORDER_THEOREM,
    compute_order_bound,
    has_averaging_steps,
    make_infinite,
)
from asgrad.theory.weights import compute_gradient_weights, is_constant
from asgrad.trace import Trace

_MIN_DESCENT = 0.001  # the smallest c that is searched for
_TOLERANCE = 1.01  # the search stops within this factor of the best bound
_N_MULTIPLIERS = 2000
_MAX_TESTS = 60  # a search usually needs about 10
_ROUNDING_MARGIN = 1e-10
_TINY_STEP = 1e-100  # below this Lγ, the matrix could overflow

TRACE_THEOREM = Theorem(
    ORDER_THEOREM.source,
    stepsize={"given": "γ"},
    rate={"speed": "F0 / (c * γ * S)", "noise": "(1/2 + m) * L * γ * ω * σ**2 / c"},
    conditions=(f"{_MIN_DESCENT} <= c", "0 <= m", "ζ <= 0"),
    assumes=(UNBIASED,),
)


def trace_bound(trace: Trace, constants: Constants, stepsize: float) -> Guarantee:
    """Bound the mean of E‖∇f(x_t)‖² along one trace, for every problem with these constants.

    The bound uses the delay of every gradient, where the papers' theorems use summaries such as
    τ_max. It is derived in docs/reference/derivations.md, and f need not be convex. For IID data
    and gradients that are used once, it is::

        F0 / (c γ S) + (1/2 + m) L γ ω σ² / c

    S is the sum of the weights w of all gradients, usually the number of steps, and ω = Σw² / S.
    The numbers c ≤ 1 and m ≥ 0 must make a sparse T × T matrix positive definite. They are chosen
    to minimize the bound, to about 1%.

    For non-IID data or reused gradients, the bound also uses the order of the workers, and each
    worker's own constants where they are known. Its `terms` are "speed" and "noise and
    heterogeneity", the part that remains for F0 = 0. It needs a constant stepsize, steps that
    average their gradients, and L γ times the mean delay below about 0.5.

    Parameters
    ----------
    trace : Trace
        A run of plain SGD steps on one model, with one gradient per job. On IID data, its
        recipe may have a delay-adaptive stepsize rule. The mean over t < T weights x_t by the
        total weight of step t, including the rule's factors, like `Certificate.measured`.
    constants : Constants
        It must have `smoothness`, `variance`, `heterogeneity`, `f_start` and `f_star`. A stepsize
        rule that needs L uses this one, unless the rule or the trace stores its own.
    stepsize : float > 0
        γ, the stepsize of the run.

    Returns
    -------
    Guarantee
        Its `value` is infinite and `holds` is False if the stepsize is too large for the proof, or
        if the run would be covered only on IID data. The bound prescribes no stepsize, so
        `own_stepsize` is `stepsize`.

    Raises
    ------
    AsgradError
        If the run took other steps, or a required constant is unknown.

    Notes
    -----
    Momentum, weight decay, schedules, compression and local steps are not covered. Delay-adaptive
    stepsizes are covered on IID data, if each gradient is used once.

    For non-IID data or reused gradients, the weights of each step must be nonnegative and sum to 1.
    This excludes `rescaled` and `ca2fl`, among others. Linear models have one L_i per worker; your
    own problem can return them as "smoothnesses" from `known_constants`.

    The proof assumes a smooth loss, unbiased gradients and independent minibatches. If
    `estimate_constants` found that the problem lacks one, `holds` is False and `value` is a
    heuristic. The constants must hold at every model, which estimated ones may not.

    Time and memory grow with the number of steps and of workers; see
    docs/reference/limits.md. Unlike `certify`, this function has no size limit.

    Examples
    --------
    >>> import asgrad as ag
    >>> trace = ag.simulate("pure", "linear", n_workers=10, steps=1000)
    >>> constants = ag.theory.Constants(
    ...     smoothness=1, variance=0, heterogeneity=0, f_start=1, f_star=0
    ... )
    >>> round(ag.theory.trace_bound(trace, constants, 0.05).value, 2)
    0.03
    """
    caller = "trace_bound"
    check_type(caller, "trace", trace, Trace, "ag.Trace.load(path)")
    check_type(caller, "constants", constants, Constants, "ag.theory.estimate_constants(problem)")
    stepsize = check_positive(caller, "stepsize", stepsize)
    try:
        return compute_trace_bound(
            trace, constants, stepsize, lambda: constants.needed("smoothness")
        )
    except AsgradError as error:
        raise AsgradError(f"{caller}: {str(error).rstrip('.')}.") from error


def _find_uncovered_steps(trace: Trace, parts: Parts) -> str:
    """Return the reason why the proof does not cover the steps of a run, or "" if it does."""
    if not trace.header.replayable:
        return "it assumes consistent reads of the model"
    if trace.header.own_models:
        return "it assumes a single model"
    if others := parts.differences_from(Parts(stepsize=parts.stepsize)):
        return f"it assumes plain SGD steps, and the run used {' and '.join(map(label, others))}"
    if (trace.jobs.work > 1).any():
        return "it assumes one gradient per job"
    return ""


def check_steps(trace: Trace) -> Parts:
    """Return the parts of a run, or raise the reason why the proof does not cover its steps."""
    parts = parse_trace_parts("trace_bound", trace)
    if reason := _find_uncovered_steps(trace, parts):
        raise AsgradError(reason)
    return parts


def needs_order_bound(trace: Trace, constants: Constants) -> bool:
    """Return True if the data are not IID or gradients are reused."""
    return constants.heterogeneity > 0 or not trace.contributions.enter_once


def find_unmet_assumption(trace: Trace, parts: Parts, constants: Constants) -> str:
    """Return what a run lacks for the bound that uses the order of the workers, or ""."""
    if not is_constant(parts.stepsize):
        return "a constant stepsize"
    if not has_averaging_steps(trace):
        return "nonnegative weights that sum to 1 in each step"
    if np.size(constants.heterogeneities) not in (0, trace.n_workers):
        return "the same number of workers in the trace and the constants"
    return ""


def compute_trace_bound(
    trace: Trace, constants: Constants, stepsize: float, get_smoothness: Callable[[], float]
) -> Guarantee:
    """Return the bound, or raise the reason why there is none.

    `get_smoothness` returns the L of the run's stepsize rule, which may differ from the bound's.
    """
    parts = check_steps(trace)
    if not needs_order_bound(trace, constants):
        return _compute_iid_bound(trace, parts, constants, stepsize, get_smoothness)
    unmet = find_unmet_assumption(trace, parts, constants)
    if not unmet:
        return compute_order_bound(trace, constants, stepsize)
    if not trace.contributions.enter_once:
        raise AsgradError(f"it assumes that each gradient is used once, or else {unmet}")
    failed = _compute_iid_bound(trace, parts, constants, stepsize, get_smoothness)
    theorem = replace(TRACE_THEOREM, assumes=(UNBIASED, f"IID data, or else {unmet}"))
    return replace(failed, theorem=theorem)


def _compute_iid_bound(
    trace: Trace,
    parts: Parts,
    constants: Constants,
    stepsize: float,
    get_smoothness: Callable[[], float],
) -> Guarantee:
    """Return the bound for gradients that are used once; it is infinite for non-IID data."""
    weights = compute_gradient_weights(trace, parts.stepsize, stepsize, get_smoothness)
    if not weights.any() or weights.min() < 0:
        raise AsgradError("it requires a gradient with a positive weight, and no negative weights")
    h = stepsize * check_positive("constants", "smoothness", constants.needed("smoothness"))
    total = float(weights.sum())
    omega = float(np.square(weights).sum()) / total
    speed = constants.needed("gap") / (stepsize * total)
    noise = h * omega * constants.needed("variance")
    c = m = 0.0
    # Even without delays, a mean step of 2/L makes no progress.
    if constants.needed("heterogeneity") == 0 and _TINY_STEP < h * total / trace.n_steps < 2:
        with threadpool_limits(1):  # the dense blocks are too small to gain from threads
            c, m = _minimize_bound(_DescentForm(trace, weights, h), speed, noise)
    known = {"γ": stepsize, "S": total, "ω": omega, "c": c, "m": m}
    bound = TRACE_THEOREM.bound(Symbols(constants, {}).with_values(known), stepsize)
    return bound if c > 0 else make_infinite(bound)


class _DescentForm:
    """The quadratic form Q(m) = descent + m · lipschitz in the gradients ∇f(x_t), for h = Lγ."""

    def __init__(self, trace: Trace, weights: np.ndarray, h: float):
        rows = trace.contributions
        positions = rows.first_step, trace.jobs.read_step[rows.job]
        w = sparse.csr_array((weights, positions), shape=(trace.n_steps, trace.n_steps))
        identity = sparse.eye_array(trace.n_steps, format="csr")
        difference = identity[1:] - identity[:-1]
        movement = h * (w.T @ w)
        self.descent = _subtract_margin((w + w.T - movement) / 2)
        self.lipschitz = _subtract_margin(difference.T @ difference / h - movement)
        self.step_weights = np.bincount(rows.first_step, weights, trace.n_steps)
        self.mean_step = h * float(self.step_weights.mean())

    def find_violation(self, c: float, m: float) -> np.ndarray | None:
        """Return None if Q(m) − c diag(s) is positive definite, else a direction of failure."""
        shift = sparse.diags_array(c * self.step_weights)
        return find_nonpositive_direction(self.descent + m * self.lipschitz - shift)

    def compute_ceilings(self, direction: np.ndarray, multipliers: np.ndarray) -> np.ndarray:
        """Return, for each m, the Rayleigh quotient of `direction`, which no valid c exceeds."""
        with np.errstate(all="ignore"):
            descent = direction @ (self.descent @ direction)
            lipschitz = direction @ (self.lipschitz @ direction)
            norm = self.step_weights @ np.square(direction)
            return np.asarray((descent + multipliers * lipschitz) / norm)


def _subtract_margin(matrix: sparse.sparray) -> sparse.sparray:
    """Lower the diagonal slightly, so that rounding does not make a matrix appear definite."""
    return matrix - sparse.diags_array(_ROUNDING_MARGIN * abs(matrix).sum(axis=1))


def _minimize_bound(form: _DescentForm, speed: float, noise: float) -> tuple[float, float]:
    """Return the valid (c, m) that minimize (speed + (1/2 + m) noise) / c, or zeros if none exist.

    This is a cutting-plane search: one failed test lowers the ceiling on c for every m. Only a pair
    that passed the test is returned, so the search affects tightness but not validity.
    """
    multipliers = np.geomspace(1e-4 * form.mean_step, 1 / form.mean_step, _N_MULTIPLIERS)
    numerators = speed + (0.5 + multipliers) * noise
    if not 0 < numerators[0] < np.inf:  # every valid pair gives the same bound
        numerators = np.ones_like(multipliers)
    ceilings = form.compute_ceilings(np.ones(form.step_weights.size), multipliers)
    floors = np.full_like(multipliers, _MIN_DESCENT)  # a smaller c would not improve on `best`
    best = 0.0, 0.0
    for _ in range(_MAX_TESTS):
        candidates = np.flatnonzero(ceilings > _TOLERANCE * floors)
        if not candidates.size:
            break
        index = candidates[candidates.size // 2]
        m = float(multipliers[index])
        c = float(floors[index] + ceilings[index]) / 2
        direction = form.find_violation(c, m)
        if direction is None:
            best = c, m
            floors = np.maximum(floors, c * numerators / numerators[index])
        else:
            ceilings = np.fmin(ceilings, form.compute_ceilings(direction, multipliers))
            ceilings[index] = min(ceilings[index], c)
    return best
