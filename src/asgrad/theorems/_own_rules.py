"""Detection of subclasses that inherit a guarantee, but replace the code that it is about."""

from __future__ import annotations

from dataclasses import replace
from inspect import getattr_static, isabstract
from typing import Any

import numpy as np

from asgrad._utils.subclasses import get_user_classes
from asgrad.errors import AsgradError
from asgrad.theorems.theorem import PROOF_CONDITION, Guarantee, TheoremCondition

_ARITHMETIC = ("rule", "kernel", "observe", "parameters")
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


def begins_differently(method: Any, n_workers: int) -> bool:
    """Return True if `begin` returns another rule or state than in the class with the theorems."""
    owner = _find_owner(type(method), "theorems")
    if isabstract(owner) or not _overrides(type(method), owner, "begin"):
        return False
    try:
        return not all(
            map(np.array_equal, method.begin(n_workers, 0), owner.begin(method, n_workers, 0))
        )
    except AsgradError:  # the base class rejects these parameters
        return True


def without_proof(guarantee: Guarantee) -> Guarantee:
    """Return `guarantee` with a condition that fails at every stepsize."""
    condition = TheoremCondition(PROOF_CONDITION, 1.0, 0.0)
    if condition in guarantee.conditions:
        return guarantee
    return replace(guarantee, conditions=(*guarantee.conditions, condition), is_attainable=False)


def _find_owner(cls: type, claim: str) -> Any:
    """Return the user's class that declares `claim`, or else the nearest built-in class."""
    own = get_user_classes(cls)
    return next(base for base in cls.__mro__ if claim in vars(base) or base not in own)


def _overrides(cls: type, owner: type, name: str) -> bool:
    """Return True if `owner` has the function `name`, and `cls` has another."""
    original, current = (getattr_static(item, name, None) for item in (owner, cls))
    return callable(original) and current is not original
