"""The default stepsize of recipes whose step is not a multiple of the gradient."""

from __future__ import annotations

from asgrad.errors import check_positive
from asgrad.methods.parts.optimizers import Adam, AMSGrad
from asgrad.methods.recipes.base import Parts


def get_typical_stepsize(parts: Parts) -> float | None:
    """Return a typical stepsize γ for `parts`, or None if γ should be derived from 1/L.

    Pseudo-gradients already contain the local stepsize, so γ = 1 averages the workers' models.
    """
    if parts.optimizer.typical_stepsize is not None:
        return parts.optimizer.typical_stepsize
    if parts.work is None or isinstance(parts.optimizer, Adam | AMSGrad):
        return None
    return get_declared_stepsize(parts) or (1.0 if parts.work.pseudo_gradient else None)


def get_declared_stepsize(parts: Parts) -> float | None:
    """Return the estimator's `typical_stepsize`, or None if it declares none."""
    part = parts.aggregator if getattr(parts.aggregator, "typical_stepsize", None) else parts.work
    value = getattr(part, "typical_stepsize", None)
    if value is None:
        return None
    return check_positive(type(part).__name__, "typical_stepsize", value)
