"""Declarations of a function's deprecated keywords and signatures."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import is_dataclass
from functools import wraps
from typing import Any, TypeVar

from asgrad._compat.warn import warn_deprecated

T = TypeVar("T", bound=Callable[..., Any])


def renamed_keywords(**renamed: str) -> Callable[[T], T]:
    """Return a decorator that lets a function or class accept keywords, given as ``old="new"``.

    The signature shows only the current names. For the compatibility tests,
    ``__renamed_parameters__`` maps each deprecated keyword to the parameter whose default it
    shares. That is None for those that set the recipe.
    """

    def decorate(target: Any) -> Any:
        def translate(function: Callable[..., Any]) -> Any:
            @wraps(function)
            def wrapper(*args: Any, **kwargs: Any) -> Any:
                for old, new in renamed.items():
                    if old in kwargs:
                        # The old keyword wins: dataclasses.replace also passes the new one.
                        warn_deprecated(f"{target.__qualname__}({old}=)", f"{new}=")
                        kwargs[new] = kwargs.pop(old)
                return function(*args, **kwargs)

            return wrapper

        def create(cls: type, /, *args: Any, **kwargs: Any) -> Any:
            # A dataclass gets its constructor only after __init_subclass__, so it is wrapped here.
            if "__dataclass_fields__" in vars(cls) and "__renamed_parameters__" not in vars(cls):
                names = inspect.signature(vars(cls).get("__init__", create)).parameters
                missing = {o: n for o, n in renamed.items() if n in names and o not in names}
                renamed_keywords(**missing)(cls)
            return object.__new__(cls)

        result: Any = target if isinstance(target, type) else translate(target)
        if hasattr(target, "_replace"):  # a named tuple
            result.__new__, result._replace = translate(result.__new__), translate(result._replace)
        elif result is target:
            result.__init__ = translate(result.__init__)
            if is_dataclass(target) and result.__new__ is object.__new__:
                result.__new__ = wraps(result.__init__)(create)  # `inspect` reads its signature
        result.__renamed_parameters__ = {
            old: None if new == "recipe" else new for old, new in renamed.items()
        }
        return result

    return decorate


def deprecated_signature(old: Callable[..., Any]) -> Callable[[T], T]:
    """Return a decorator that passes the calls that fit only the signature of `old` to `old`.

    The compatibility tests read `old` from ``__deprecated_signature__``.
    """

    def decorate(current: Any) -> Any:
        @wraps(current)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            is_old = not accepts(current, *args, **kwargs) and accepts(old, *args, **kwargs)
            return (old if is_old else current)(*args, **kwargs)

        vars(wrapper)["__deprecated_signature__"] = old
        return wrapper

    return decorate


def accepts(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> bool:
    """Return whether `function` accepts these arguments."""
    try:
        inspect.signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
