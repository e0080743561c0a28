"""Deprecated keyword arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from typing import Any, TypeVar

from asgrad._compat.warn import warn_deprecated

T = TypeVar("T", bound=Callable[..., Any])

TIMEOUTS = {"deadline": "timeout_factor", "least_deadline": "min_timeout"}
"""Renamed options of every real worker backend."""
REMOTE_TIMEOUTS = {**TIMEOUTS, "patience": "wait_timeout"}
"""Renamed options of Ray and Flower."""

PARSER_ARGUMENTS = {"owner": "caller", "said": "spec"}
"""Renamed arguments of the functions that parse specification strings."""

RENAMED: dict[str, dict[str, str]] = {
    "catalogue": {"room": "package"},
    "compare": {"best": "metric", "insist": "force", "widen": "max_grid_extensions"},
    "is_part": {"thing": "value"},
    "parse_recipe": PARSER_ARGUMENTS,
    "parse_recipes": PARSER_ARGUMENTS,
    "parse_replay_parts": PARSER_ARGUMENTS,
    "parse_times": PARSER_ARGUMENTS,
    "replay": {"insist": "force"},
    "simulate": {"insist": "force", "method": "recipe"},
    "train": {"engine": "workers", "max_refused": "max_nonfinite", "method": "recipe"},
    "Flower": REMOTE_TIMEOUTS,
    "Flower.start": {"max_refused": "max_nonfinite"},
    "LinearModel": {"strength": "regularization"},
    "Parts.check_stepsize": {"owner": "caller"},
    "Ray": REMOTE_TIMEOUTS,
    "Remote": {"beside": "buffer_names"},
    "SharedMemory": {"evenly": "balanced"},
    "SuperNodes": REMOTE_TIMEOUTS,
    "Threads": TIMEOUTS,
}
"""For each function or class, the current name of each deprecated keyword."""

RECIPE_PARTS = ("method_stepsize", "transform", "optimizer")
"""Deprecated keywords of `replay` and `train`, whose values have become parts of `recipe`."""


def accepts_deprecated_keywords(target: T) -> T:
    """Let a function or class accept the deprecated keywords that `RENAMED` lists for it.

    The signature shows only the current names. For the compatibility tests,
    ``__renamed_parameters__`` maps each deprecated keyword to the parameter whose default it
    shares. That is None for those that set the recipe.
    """
    renamed = RENAMED[target.__qualname__]
    result: Any = target
    if isinstance(target, type):
        result.__init__ = _wrap_renamed_keywords(result.__init__, target.__qualname__, renamed)
    else:
        result = _wrap_renamed_keywords(target, target.__qualname__, renamed)
    recorded = {old: None if new == "recipe" else new for old, new in renamed.items()}
    if target.__qualname__ in ("replay", "train"):
        result = _wrap_recipe_keywords(result)
        recorded |= dict.fromkeys(RECIPE_PARTS)
    result.__renamed_parameters__ = recorded
    return result


def _wrap_recipe_keywords(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `replay` or `train` to move deprecated keywords such as `optimizer` into its recipe."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        given = {old: kwargs.pop(old) for old in RECIPE_PARTS if old in kwargs}
        for old in given:
            warn_deprecated(f"{function.__name__}({old}=)", "a part of recipe=")
        values = [value for value in given.values() if value is not None]
        if not values:
            return function(*args, **kwargs)
        as_parts = import_module("asgrad._compat.legacy.transforms").as_parts
        parts = tuple(part for value in values for part in as_parts(value))
        if function.__name__ == "train" and len(args) > 1:
            return function(args[0], (args[1], *parts), *args[2:], **kwargs)
        key = "method" if "method" in kwargs else "recipe"
        kwargs[key] = parts if kwargs.get(key) is None else (kwargs[key], *parts)
        return function(*args, **kwargs)

    return wrapper


def _wrap_renamed_keywords(
    function: Callable[..., Any], caller: str, renamed: Mapping[str, str]
) -> Callable[..., Any]:
    """Wrap `function` so that it receives deprecated keywords under their current names."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for old, new in renamed.items():
            if old in kwargs:
                # The old keyword wins: dataclasses.replace also passes the unchanged new one.
                warn_deprecated(f"{caller}({old}=)", f"{new}=")
                kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    return wrapper
