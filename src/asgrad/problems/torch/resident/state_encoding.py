"""Nested numbers and tensors as JSON, beside a list of the tensors.

A number, a string or None stands for itself. Any other value is a list that begins with its kind:

- "list", "tuple" and "dict" are followed by the items, and "deque" by `maxlen` and the items.
- "number" is followed by the dtype and the value of a NumPy scalar.
- "tensor" is followed by the dtype, the shape, whether it is on the CPU, and the stored length.
- "same" is followed by an index into the parameters and the earlier tensors.
- "id" is followed by the index of the parameter whose `id` the value is.
- "again" is followed by an index into the earlier lists, deques and dicts, in the order of their
  ends.
- "omitted" stands for any other object, which a new optimizer must provide.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Collection
from copy import copy
from typing import Any

import numpy as np
import torch

from asgrad.problems.torch.resident.resident_model import Tensors

Scalar = int | float | str | None
Mutable = list | deque | dict
MAX_LIST_LENGTH = 1000
"""The numbers in a list that `count_room` allows for."""
_NumPyNumber = np.integer | np.floating | np.bool_
_ITEM_SIZE = 48  # the JSON of a NumPy number, or of a tensor with one element


def holds_data(value: Any) -> bool:
    """Return True for scalars and tensors, and for containers of them that keep their type."""
    if isinstance(value, dict):
        return all(map(holds_data, value.items()))
    if type(value) in (list, tuple, deque):
        return all(map(holds_data, value))
    is_scalar = value is None or type(value) in (bool, int, float, str)
    return is_scalar or isinstance(value, _NumPyNumber | torch.Tensor)


def encode(
    root: Any, parameters: Tensors, dtype: torch.dtype, omitted: Collection[int]
) -> tuple[Any, Tensors]:
    """Return the JSON value of `root` and its tensors, without the objects with `omitted` ids."""
    tensors: Tensors = []
    ids = {id(part): i for i, part in enumerate(parameters)}
    known = dict(ids)
    containers: dict[int, tuple[int, Any]] = {}  # each is kept, so that its id stays unique

    def convert(value: Any) -> Any:
        if isinstance(value, _NumPyNumber):
            return ["number", value.dtype.name, value.item()]
        if isinstance(value, Scalar):
            return ["id", ids[value]] if type(value) is int and value in ids else value
        if id(value) in known:
            return ["same", known[id(value)]]
        if id(value) in containers:
            return ["again", containers[id(value)][0]]
        if torch.is_tensor(value) and not isinstance(value, torch.nn.Parameter):
            known[id(value)] = len(known)
            tensors.append(value)
            name = str(value.dtype).removeprefix("torch.")
            size = value.numel() * (1 if value.dtype == dtype else value.element_size())
            return ["tensor", name, value.shape, value.is_cpu, size]
        if isinstance(value, tuple):
            return ["tuple", *map(convert, value)]
        if id(value) in omitted or not isinstance(value, Mutable):
            return ["omitted"]
        if isinstance(value, dict):
            item = ["dict", *map(convert, value.items())]
        elif isinstance(value, deque):
            item = ["deque", value.maxlen, *map(convert, value)]
        else:
            item = ["list", *map(convert, value)]
        containers[id(value)] = len(containers), value
        return item

    return convert(root), tensors


def decode(root: Any, parameters: Tensors, read_tensor: Callable[..., torch.Tensor]) -> Any:
    """Invert `encode`. `read_tensor` gets the fields of each tensor. Omitted objects are `...`."""
    known, containers = list(parameters), list[Any]()

    def convert(item: Any) -> Any:
        match item:
            case ["number", name, value]:
                return np.dtype(name).type(value)
            case ["id", index]:
                return id(parameters[index])
            case ["same", index]:
                return known[index]
            case ["again", index]:
                return containers[index]
            case ["omitted"]:
                return ...
            case ["tuple", *items]:
                return tuple(map(convert, items))
            case ["tensor", *fields]:
                known.append(read_tensor(*fields))
                return known[-1]
            case ["deque", maxlen, *items]:
                containers.append(deque(map(convert, items), maxlen))
                return containers[-1]
            case [kind, *items]:
                containers.append({"dict": dict, "list": list}[kind](map(convert, items)))
                return containers[-1]
        return item

    return convert(root)


def merge(new: Any, saved: Any, merged: dict[int, Any]) -> Any:
    """Return the decoded `saved`, with the omitted objects and the dict types of a `new` value.

    `merged` collects the results by id, so that a container in two places remains one object.
    """
    if not isinstance(saved, Mutable | tuple):
        return new if saved is ... else saved
    if id(saved) in merged:
        return merged[id(saved)][1]
    result: Any
    if isinstance(saved, dict):
        result = copy(new) if isinstance(new, dict) else {}
        for key, value in saved.items():
            if key is not ... and value is not ...:
                result[key] = merge(result.get(key), value, merged)
    else:
        own = dict(enumerate(new)) if isinstance(new, list | tuple | deque) else {}
        items = [merge(own.get(i), value, merged) for i, value in enumerate(saved)]
        # The user may have replaced a list that outgrew its room with a deque.
        model = new if isinstance(new, deque) and isinstance(saved, list) else saved
        result = deque(items, model.maxlen) if isinstance(model, deque) else type(saved)(items)
    merged[id(saved)] = saved, result
    return result


def count_room(early: Any, late: Any) -> int:
    """Return the numbers by which the lists and deques in the JSON value `late` may still grow.

    A list may grow if it is empty, or longer than in the same state at an `early` step.
    """
    if not isinstance(late, list):
        return 0
    before = early if isinstance(early, list) else []
    room = sum(count_room(before[i] if i < len(before) else None, x) for i, x in enumerate(late))
    match late:
        case ["deque", int(maxlen), *items]:
            return room + (maxlen - len(items)) * max([_ITEM_SIZE, *map(_count_numbers, items)])
        case ["deque", None, *items] | ["list", *items] if not items or len(late) > len(before):
            size = max([_ITEM_SIZE, *(len(json.dumps(item)) for item in items)])
            return room + MAX_LIST_LENGTH * size
    return room


def _count_numbers(item: Any) -> int:
    """Return the numbers that a JSON value and its tensors take, with a margin for more digits."""
    match item:
        case ["tensor", *_, size]:
            return len(json.dumps(item)) + int(size) + 2
        case list():
            return sum(map(_count_numbers, item)) + 2
    return max(len(json.dumps(item)), 24) + 2
