"""Convergence theorems in terms of the elastic consistency constant B, and the runs they cover."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods.gossip.base import Gossip, plain_step
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.encoders.sparse import Sparse
from asgrad.methods.parts.optimizers import SGD, Optimizer
from asgrad.methods.recipes import Parts
from asgrad.methods.theorems import LAST, Theorem
from asgrad.methods.theorems.own_rules import changes_result, replaces_rule
from asgrad.methods.theorems.theorem import UNBIASED
from asgrad.trace import Trace

_VIEWS_THEOREM = Theorem(
    "elastic consistency, docs/reference/derivations.md",
    stepsize={"speed": "1 / (2 * L * (τ_max + 1))"},
    rate={
        "speed": "2 * F0 / (γ * T)",
        "noise": "L * γ * ω * σ**2",
        "views": "(L * γ * B)**2",
    },
    conditions=("L * γ <= 1", "ζ <= 0"),
    assumes=(UNBIASED,),
)
DECENTRALIZED_THEOREM = replace(
    _VIEWS_THEOREM, stepsize={"speed": "1 / L"}, conditions=("L * γ <= 1",)
)
"""The convergence bound for the mean model of a decentralized run. Every step uses one gradient
of each worker, so the data may be non-IID.
"""
STRONGLY_CONVEX_THEOREM = replace(
    _VIEWS_THEOREM,
    source="elastic consistency, strongly convex, docs/reference/derivations.md",
    stepsize={"speed": "μ / (4 * L**2)"},
    rate={
        "speed": "L / 2 * R_0**2 * exp(-μ * γ * T / 2)",
        "noise": "L * γ * ω * σ**2 / μ",
        "views": "L * (L * γ * B)**2 * (1 / μ**2 + 2 * γ / μ)",
    },
    conditions=("4 * L**2 * γ <= μ", "ζ <= 0"),
    bounds=LAST,
)
"""The convergence bound for strongly convex f, without compression or momentum."""
_COMPRESSION_THEOREM = replace(
    _VIEWS_THEOREM,
    rate={
        "speed": "4 * F0 / (γ * T)",
        "noise": "2 * L * γ * ω * σ**2",
        "views": "4 * (L * γ * B)**2",
    },
)


class NoTheoremError(AsgradError):
    """Raised if no theorem covers a run's update rule; its consistency can still be measured."""


def check_sgd_steps(
    caller: str, trace: Trace, parts: Parts, *, allow_local_steps: bool = False
) -> None:
    """Raise `NoTheoremError` unless the run uses SGD, optionally with compression or momentum.

    With `allow_local_steps`, jobs with several gradients are also accepted, but only without
    momentum.
    """
    work = parts.work if allow_local_steps and parts.work and parts.work.sums_gradients else None
    once = (trace.jobs.work == 1).all() and not trace.header.own_models
    optimizer = parts.optimizer if once and np.isfinite(parts.optimizer.total_gain) else SGD()
    others = parts.differences_from(
        Parts(stepsize=parts.stepsize, encoder=parts.encoder, work=work, optimizer=optimizer)
    )
    if others or (not allow_local_steps and (trace.jobs.work > 1).any()):
        raise NoTheoremError(
            f"{caller}: the theorems cover plain SGD steps with one gradient per job, but the "
            f"run used {' and '.join(map(label, others)) or 'jobs with several gradients'}."
        )


def has_own_gossip_rule(method: Gossip) -> bool:
    """Return True for a user's `rule`, under which the mean model may not take SGD steps."""
    base = next(filter(is_builtin, type(method).__mro__))
    return type(method).rule is not getattr(base, "rule", plain_step)


def has_own_update(optimizer: Optimizer) -> bool:
    """Return True for a user's kernel, or for parameters that `total_gain` does not describe.

    Declaring `total_gain` proves nothing about a kernel: averaged momentum has the gain of SGD.
    """
    base = next(filter(is_builtin, type(optimizer).__mro__))
    is_replaced = type(optimizer).kernel is not getattr(base, "kernel", SGD.kernel)
    return is_replaced or changes_result(optimizer, "total_gain", "parameters")


def inherits_constant(encoder: Encoder, name: str) -> bool:
    """Return True if the constant `name` of `encoder` is that of another kernel or setting."""
    if replaces_rule(encoder, name):
        return True
    # A sparse encoder computes its constants from `parameters`.
    return not isinstance(encoder, Sparse) and changes_result(encoder, name, "parameters")


def get_consistency_theorem(parts: Parts) -> Theorem:
    """Return the theorem that bounds convergence in terms of the elastic consistency constant B.

    Its constants are larger for a recipe with compression or momentum.
    """
    return _VIEWS_THEOREM if parts.is_direct else _COMPRESSION_THEOREM


def variance_factor(trace: Trace) -> float:
    """Return ω, the maximum of Σ_j w_j² over steps, so that a direction's variance is at most ω σ².

    Raises
    ------
    AsgradError
        If a step is not an average of gradients that are used only once.
    """
    rows = trace.contributions
    sums = np.bincount(rows.first_step, rows.weight, trace.n_steps)
    if not rows.enter_once or not np.allclose(sums, 1, rtol=1e-9):
        raise AsgradError("every step must average gradients that no other step uses")
    return float(
        np.bincount(rows.first_step, np.square(rows.weight)).max(initial=1.0 / rows.job.size)
    )
