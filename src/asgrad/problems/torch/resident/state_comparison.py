"""Finding the state in which an optimizer differs from one that has loaded its saved state."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator
from functools import partial
from io import IOBase
from logging import Logger
from numbers import Number
from os import PathLike
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from asgrad.problems.torch.modules.copying import get_references
from asgrad.problems.torch.resident.module_optimizer import ModuleOptimizer

_Value = Number | np.bool_ | str | bytes | bytearray | PathLike | CodeType | None
_Stateless = type | ModuleType | Logger | IOBase | RemovableHandle


def find_difference(optimizer: ModuleOptimizer, loaded: ModuleOptimizer) -> str | None:
    """Return the path of a value in which two optimizers or their schedulers differ, or None.

    The search covers attributes, containers and closures. An object that both refer to, such as a
    user's log, is the state of neither.
    """
    labels, other_labels = _label_parameters(optimizer), _label_parameters(loaded)
    model = {part.untyped_storage().data_ptr() for part in optimizer.parameters}
    # A rate that is a tensor changes in place, and so does the unused default.
    rates = [getattr(each, "defaults", {}).get("lr") for each in optimizer.optimizers]
    seen = {id(x): x for x in (optimizer, *filter(torch.is_tensor, rates))}
    pairs = zip(_list_roots(optimizer), _list_roots(loaded), strict=True)
    queue = deque((type(first).__name__, first, second) for first, second in pairs)
    while queue:
        path, first, second = queue.popleft()
        if first is second or id(first) in seen:
            continue
        if isinstance(first, _Value):
            if not isinstance(second, _Value):
                return path
            is_nan = first != first and second != second
            if not is_nan and _label(first, labels) != _label(second, other_labels):
                return path
            continue
        if not isinstance(first, tuple):  # equal constants may be one tuple
            seen[id(first)] = first
        is_model = torch.is_tensor(first) and _get_address(first) in model
        if not (is_model or _is_alike(first, second)):
            return path
        items, other_items = _get_items(first, labels), _get_items(second, other_labels)
        if missing := items.keys() ^ other_items.keys():
            return f"{path}.{min(map(str, missing))}" if _has_names(first) else path
        queue.extend((f"{path}.{key}", item, other_items[key]) for key, item in items.items())
    return None


def _list_roots(optimizer: ModuleOptimizer) -> list[Any]:
    return [*optimizer.optimizers, *optimizer.schedulers]


def _label_parameters(optimizer: ModuleOptimizer) -> dict[int, str]:
    return {id(part): f"parameter {i}" for i, part in enumerate(optimizer.parameters)}


def _label(value: Any, labels: dict[int, str], default: Any = None) -> Any:
    """Return a form of a key that is the same in both optimizers, or `default` if it has none."""
    if isinstance(value, tuple):
        return tuple(_label(item, labels) for item in value)
    if type(value) is int:
        return labels.get(value, value)  # it may be the id of a parameter
    return value if isinstance(value, _Value) else labels.get(id(value), default)


def _get_address(tensor: torch.Tensor) -> int | None:
    return tensor.untyped_storage().data_ptr() if tensor.layout == torch.strided else None


def _has_names(value: Any) -> bool:
    return not isinstance(value, list | tuple | deque | set | frozenset)


def _is_alike(first: Any, second: Any) -> bool:
    """Return True if two objects are equal apart from their items."""
    for kind in tuple, list, dict:  # loading does not restore subclasses such as torch.Size
        if isinstance(first, kind):
            return isinstance(second, kind)
    if type(first).__qualname__ != type(second).__qualname__:  # `build` may define the class
        return False
    if torch.is_tensor(first):
        if first.layout != torch.strided:
            first, second = first.to_dense(), second.to_dense()
        return first.is_set_to(second) or torch.equal(first, second)
    if isinstance(first, np.ndarray):
        return first.shape == second.shape and first.tobytes() == second.tobytes()
    return isinstance(first, IOBase) or not isinstance(first, Iterator)  # its position is hidden


def _get_items(value: Any, labels: dict[int, str]) -> dict[Any, Any]:
    """Return the values that an object holds, by keys that are the same in both optimizers."""
    match value:
        case dict():
            # The keys of PyTorch's hooks count the hooks of the whole process.
            return {
                i if type(key) is int and callable(item) else _label(key, labels, i): item
                for i, (key, item) in enumerate(value.items())
            }
        case list() | tuple() | deque():
            return dict(enumerate(value))
        case set() | frozenset():
            return {_label(item, labels): len(value) for item in value}
        case FunctionType():
            return {"code": value.__code__, "closure": get_references(value, set())}
        case MethodType() | partial():
            return dict(enumerate(get_references(value, set())))
        case torch.Generator() | np.random.RandomState():
            return {"state": value.get_state()}
        case np.random.Generator():
            return {"state": value.bit_generator.state}
        case random.Random():
            return {"state": value.getstate()}
    if isinstance(value, _Stateless):
        return {}
    state: Any = object.__getstate__(value)  # the attributes, or those and the slots
    attributes, slots = state if isinstance(state, tuple) else (state, None)
    return (attributes or {}) | (slots or {})
