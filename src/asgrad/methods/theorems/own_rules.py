"""Detection of subclasses that inherit a guarantee, but replace the code that it is about."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from inspect import isabstract
from typing import Any

import numpy as np

from asgrad._base.subclasses import get_user_classes
from asgrad.errors import AsgradError
from asgrad.methods.theorems.formulas import AnyRun, Symbols
from asgrad.methods.theorems.theorem import PROOF_CONDITION, Guarantee, TheoremCondition
from asgrad.trace import Trace

_ARITHMETIC = ("rule", "kernel", "observe")
_HOOKS = ("start", "arrive", "alarm")


def replaces_rule(component: object, claim: str) -> bool:
    """Return True if `component` inherits the attribute `claim` from a class with another rule."""
    cls = type(component)
    owner = _find_owner(cls, claim)
    if isabstract(owner):  # its claim is about all subclasses
        return False
    # A built-in method recognizes its own hooks, since a helper may have the name of one.
    names = _ARITHMETIC + _HOOKS if owner in get_user_classes(cls) else _ARITHMETIC
    return any(_overrides(cls, owner, name) for name in names)


def changes_result(component: object, claim: str, name: str, *arguments: object) -> bool:
    """Return True if the method `name` returns other values than in the class with `claim`."""
    owner = _find_owner(type(component), claim)
    if isabstract(owner) or not _overrides(type(component), owner, name):
        return False
    try:
        original = getattr(owner, name)(component, *arguments)
        current = getattr(component, name)(*arguments)
    except AsgradError, ValueError:  # one of the classes rejects the settings
        return True
    return len(original) != len(current) or not all(map(_is_same, original, current, strict=True))


def inherits_unproved_theorems(provider: object, symbols: Symbols, run: AnyRun) -> bool:
    """Return True if `provider` has another rule, or other inputs to it, than its theorems."""
    if replaces_rule(provider, "theorems"):
        return True
    if changes_result(provider, "theorems", "begin", int(symbols["n"]), 0):
        return True
    own = get_user_classes(type(provider))
    # Only stepsize rules and gossip methods have `parameters`; elsewhere it is a user's helper.
    if not any("parameters" in vars(base) for base in type(provider).__mro__ if base not in own):
        return False
    return changes_result(provider, "theorems", "parameters", _get_run_constants(symbols, run))


def without_proof(guarantee: Guarantee) -> Guarantee:
    """Return `guarantee` with a condition that fails at every stepsize."""
    condition = TheoremCondition(PROOF_CONDITION, 1.0, 0.0)
    if condition in guarantee.conditions:
        return guarantee
    return replace(guarantee, conditions=(*guarantee.conditions, condition), is_attainable=False)


def _get_run_constants(symbols: Symbols, run: AnyRun) -> dict[str, float]:
    """Return the argument of `parameters`, with NaN for the constants that are unknown."""
    known = {"n_workers": symbols["n"], "concurrency": symbols["τ_C"]}
    with suppress(AsgradError):
        known["smoothness"] = symbols["L"]
    if isinstance(run, Trace):
        known.update(run.header.constants)
    return defaultdict(lambda: np.nan, known)


def _is_same(first: Any, second: Any) -> bool:
    """Return True for equal numbers, arrays or functions. NaN equals NaN."""
    are_floats = all(np.asarray(item).dtype.kind == "f" for item in (first, second))
    return np.array_equal(first, second, equal_nan=are_floats)


def _find_owner(cls: type, claim: str) -> Any:
    """Return the user's class that declares `claim`, or else the nearest built-in class."""
    own = get_user_classes(cls)
    return next(base for base in cls.__mro__ if claim in vars(base) or base not in own)


def _overrides(cls: type, owner: type, name: str) -> bool:
    """Return True if `owner` has the function `name`, and `cls` has another."""
    members = (getattr(item, name, None) for item in (owner, cls))
    original, current = (getattr(member, "__func__", member) for member in members)
    return callable(original) and current is not original
