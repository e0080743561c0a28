"""Bounds on f − f* over the second half of a run with compression or momentum, for convex f.

Both theorems were derived for this project. The proofs are in docs/reference/derivations.md.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from asgrad.engine.replay import Result
from asgrad.engine.replay.buffers import has_virtual_iterate
from asgrad.engine.replay.diagnostics import Views
from asgrad.errors import AsgradError
from asgrad.methods.parts.encoders.sparse import Sparse
from asgrad.methods.recipes import Parts
from asgrad.methods.theorems import Constants, Guarantee, Theorem, make_symbols
from asgrad.methods.theorems.theorem import TAIL, UNBIASED
from asgrad.theory.consistency_theorems import inherits_constant, variance_factor
from asgrad.theory.iterates import StepIntervals
from asgrad.theory.order_bound import has_averaging_steps
from asgrad.theory.suboptimality import Estimate, suboptimality
from asgrad.theory.weights import is_constant
from asgrad.trace import Trace

_OURS = "derived for this project, docs/reference/derivations.md"
CONVEX_THEOREM = Theorem(
    f"convex bound in terms of B, {_OURS}",
    stepsize={"speed": "1 / (2 * L * (τ_max + 1))"},
    rate={
        "speed": "2 * R_0**2 * exp(-μ * γ * (T - 1) / 2) / (γ * T)",
        "noise": "2 * γ * ω * σ**2",
        "views": "4 * L * (γ * B_rms)**2",
    },
    conditions=("L * γ <= 1", "ζ <= 0"),
    assumes=(UNBIASED,),
    bounds=TAIL,
)
"""The bound for μ >= 0. B_rms is the result of `discount_distances`, or an upper bound on it."""
_REACH = "(1 + 4 * sqrt(τ_max * min(τ_max, τ_C)))"
NO_FEEDBACK_THEOREM = Theorem(
    f"sparsification without error feedback, {_OURS}",
    stepsize={"speed": f"1 / (2 * L * {_REACH})", "delay": "1 / (3 * δ * μ * τ_max)"},
    rate={
        "speed": "F0 * exp(-0.4 * δ * μ * γ * (T - 1))",
        "noise": f"1.2 * L * γ * {_REACH} * σ**2 / (δ * μ)",
        "bias": "0.6 * (1 - δ) * σ**2 / (δ * μ)",
    },
    conditions=(f"2 * L * γ * {_REACH} <= 1", "3 * δ * μ * γ * τ_max <= 1", "ζ <= 0"),
    assumes=(UNBIASED,),
    bounds=TAIL,
)
"""The bound for μ > 0 if a share δ of the coordinates is kept, and reads are consistent."""


def compute_tail_bounds(
    trace: Trace, parts: Parts, dim: int, constants: Constants, stepsize: float, b: float
) -> list[Guarantee]:
    """Return the bounds of the theorems that cover a run, for its fitted `parts` and B_rms = `b`.

    f counts as convex if μ is known. A theorem that needs an unknown constant is omitted.
    """
    is_covered = has_virtual_iterate(parts) and is_constant(parts.stepsize)
    if not (is_covered and has_averaging_steps(trace)) or np.isnan(constants.gap):
        return []
    theorems, share = [CONVEX_THEOREM], _get_uncompensated_share(parts, dim)
    if trace.header.replayable and share > 0 and constants.strong_convexity > 0:
        theorems.append(NO_FEEDBACK_THEOREM)
    symbols, bounds = make_symbols(constants, trace.n_steps, trace), []
    for theorem in theorems:
        with suppress(AsgradError):
            known = {"B_rms": b, "δ": share, "ω": variance_factor(trace)}
            bounds.append(theorem.bound(symbols.with_values(known), stepsize * parts.total_gain))
    return bounds


def discount_distances(views: Views, decay: float) -> float:
    """Return the root mean square distance of x̃ from the model and the views, divided by γ.

    A square counts exp(−`decay` k) times if k more steps remain in the first half of the run. The
    mean over the seeds estimates its expectation.
    """
    squares = np.square(np.maximum(views.largest, views.model)).mean(axis=1)
    remaining = np.maximum(squares.size // 2 - 1 - np.arange(squares.size), 0)
    return float(np.sqrt(np.mean(np.exp(-decay * remaining) * squares)))


def measure_tail(
    result: Result, intervals: StepIntervals, n_steps: int, constants: Constants
) -> Estimate:
    """Return the mean of f − f* over the second half of a replay.

    It is NaN if the user gave f*: that may be a lower bound, which f − f* would never approach.
    """
    if constants.source("f_star").how == "given":
        return Estimate(np.nan, np.nan)
    # The interval around the middle must not be represented by a model of the first half.
    steps = np.maximum(intervals.steps, n_steps // 2)
    gaps = suboptimality(result.loss[result.steps.searchsorted(steps)], constants.f_star)
    # Without noise, the bounds can fall far below the rounding error of f.
    size = constants.smoothness * np.square(result.models, dtype=np.float64).sum(axis=0)
    gaps[gaps <= np.finfo(result.models.dtype).eps * (constants.gap + size)] = 0.0
    weights = intervals.sum_weights(1.0 * (np.arange(n_steps) >= n_steps // 2))
    return Estimate.of(np.average(gaps, axis=0, weights=weights))


def _get_uncompensated_share(parts: Parts, dim: int) -> float:
    """Return δ if the recipe only drops coordinates, without error feedback; otherwise NaN."""
    encoder = parts.encoder
    if not isinstance(encoder, Sparse) or inherits_constant(encoder, "contraction"):
        return np.nan
    does_more = encoder.feedback or encoder.twice or parts.total_gain != 1
    return np.nan if does_more else 1 - encoder.contraction(dim)
