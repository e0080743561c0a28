"""Inspecting code whose annotations cannot be evaluated.

Python evaluates annotations only on demand, so they may name a type that is imported under
`TYPE_CHECKING`. Reading them in the default way then raises `NameError`.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import WRAPPER_ASSIGNMENTS
from types import FunctionType
from typing import Any


def get_signature(function: Callable, **options: Any) -> inspect.Signature:
    """Return `inspect.signature`, with undefined annotations as forward references."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF, **options)  # noqa: TID251


def get_annotated_names(cls: type) -> set[str]:
    """Return the names that the body of `cls` annotates."""
    return set(get_annotations(cls, format=Format.FORWARDREF))


def with_readable_annotations(function: Any) -> Any:
    """Return `function`, or a copy with annotations as text if they cannot be evaluated.

    Numba and cloudpickle evaluate the annotations of the functions that they get.
    """
    try:
        getattr(function, "__annotations__", None)
    except Exception:  # an annotation can be any expression
        copied = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
        for name in (*WRAPPER_ASSIGNMENTS, "__defaults__", "__kwdefaults__", "__dict__"):
            setattr(copied, name, getattr(function, name))
        copied.__annotations__ = get_annotations(function, format=Format.STRING)
        return copied
    return function
