"""Whether sample weights are normalized within a round, which by default depends on the method."""

from __future__ import annotations

from copy import copy
from dataclasses import replace

from asgrad.methods import Minibatch, MSync
from asgrad.methods.parts.corrections import SampleWeights
from asgrad.methods.parts.work.estimator import SummedState
from asgrad.methods.recipes.base import Parts, Recipe
from asgrad.methods.sync import samples_rounds
from asgrad.trace import Header

ROUND_WEIGHTS = "round_weights"
"""Key in the constants of a trace for whose recipe `defaults_to_rounds` held."""
_DEFAULT = "_defaults_to_rounds"


def defaults_to_rounds(parts: Parts) -> bool:
    """Return True if `parts` is a recipe that normalizes within rounds without stating it."""
    if not isinstance(parts, Recipe):
        return False
    is_sampled = isinstance(parts.method, Minibatch) or samples_rounds(parts.method)
    return is_sampled and _depends_on_method(parts)


def bind_weights(parts: Parts, header: Header | None = None) -> Parts:
    """Return `parts` with the default of its own method, or that of the trace with `header`."""
    if not isinstance(parts.correction, SampleWeights):
        return parts
    correction = copy(parts.correction)
    default = defaults_to_rounds(parts) if header is None else _read_default(parts, header)
    object.__setattr__(correction, _DEFAULT, default)
    return replace(parts, correction=correction)


def normalizes_rounds(correction: object) -> bool:
    """Return True if the `correction` of a result of `bind_weights` normalizes within rounds."""
    if not isinstance(correction, SampleWeights):
        return False
    return correction.normalize == "round" or getattr(correction, _DEFAULT, False)


def _depends_on_method(parts: Parts) -> bool:
    """Return True for model differences with built-in sample weights that leave the rule open."""
    is_open = type(parts.correction) is SampleWeights and parts.correction.normalize is None
    return is_open and parts.work is not None and parts.work.pseudo_gradient


def _read_default(parts: Parts, header: Header) -> bool:
    """Return True if `parts` leave the rule open, and the trace's method samples its rounds."""
    if not _depends_on_method(parts):
        return False
    if ROUND_WEIGHTS in header.constants:
        return True
    name, _, parameters = header.method.partition(":")
    return name == Minibatch.name or (name == MSync.name and "concurrency=" in parameters)


def weighs_state(work: object, correction: object) -> bool:
    """Return True if `correction` also weights the server's mean of the workers' state."""
    return isinstance(work, SummedState) and isinstance(correction, SampleWeights)
