"""Putting copies of functions into a deep copy.

`deepcopy` shares every function, even if its memo has a replacement. A closure within the copy
would then keep using the original's state.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any


def replace_functions(memo: dict[int, Any]) -> None:
    """Make the objects that `deepcopy` has created with `memo` hold the functions in `memo`."""
    for key, copied in memo.items():
        if key in (id(memo), id(copied)):  # the list of originals, or a shared object
            continue
        if isinstance(copied, FunctionType | MethodType | ModuleType | type):
            continue  # their attributes may be the original's
        if isinstance(copied, partial):
            function, arguments = get_replacement((copied.func, copied.args), memo)
            copied.__setstate__((function, arguments, copied.keywords, vars(copied)))  # type: ignore[attr-defined]
        if isinstance(copied, dict | list | deque):
            _replace_items(copied, memo)
        elif isinstance(copied, set):
            for value in [value for value in copied if get_replacement(value, memo) is not value]:
                copied.remove(value)
                copied.add(get_replacement(value, memo))
        if isinstance(attributes := getattr(copied, "__dict__", None), dict):
            _replace_items(attributes, memo)
        for name in getattr(type(copied), "__slots__", ()):
            value = getattr(copied, name, None)
            if (replacement := get_replacement(value, memo)) is not value:
                object.__setattr__(copied, name, replacement)


def get_replacement(value: Any, memo: dict[int, Any]) -> Any:
    """Return a function's copy in `memo`, also within tuples; other values stay as they are."""
    if isinstance(value, tuple):
        items = [get_replacement(item, memo) for item in value]
        if any(new is not old for new, old in zip(items, value, strict=True)):
            return tuple.__new__(type(value), items)
    is_function = isinstance(value, FunctionType | BuiltinFunctionType)
    return memo.get(id(value), value) if is_function else value


def _replace_items(holder: Any, memo: dict[int, Any]) -> None:
    for key, value in list(holder.items() if isinstance(holder, dict) else enumerate(holder)):
        if (replacement := get_replacement(value, memo)) is not value:
            holder[key] = replacement
