"""Batches of several tensors, as PyTorch's data sets and collate functions make them."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.utils.rnn import PackedSequence
from torch.utils.data import default_collate

from asgrad.errors import AsgradError, short_repr

_TARGETS = ("labels", "label", "targets", "target", "y")


class Batch(NamedTuple):
    """What goes into a module, and what its loss compares the outputs with.

    Both are tensors, or any nesting of dicts, tuples and lists of them. Of the inputs a tuple or a
    list is several arguments of the module, a dict arguments by name.
    """

    inputs: Any
    targets: Any


@dataclass(frozen=True)
class DefaultCollate:
    """Puts items together where no collate function is given: as PyTorch does, but that of dicts it
    leaves out texts, such as names of files, unless the module has a parameter for them."""

    arg_names: Sequence[str]
    """What the module's parameters are called."""

    def __call__(self, items: list) -> Any:
        """Return a batch."""
        return self.drop_unused_strings(default_collate(items))

    def drop_unused_strings(self, made: Any) -> Any:
        """Return a batch without the texts that nobody takes; as it is, if it has no more."""
        if not isinstance(made, Mapping) or "**" in self.arg_names:
            return made
        wanted = {*self.arg_names, *_TARGETS}
        kept = {name: part for name, part in made.items() if name in wanted or not is_string_column(part)}
        return kept if 2 <= len(kept) < len(made) else made


def is_string_column(part: Any) -> bool:
    """Say whether a part of a batch is a text of every row."""
    is_row = isinstance(part, list | tuple) or (isinstance(part, np.ndarray) and part.ndim == 1)
    return is_row and len(part) > 0 and isinstance(part[0], str)


def as_batch(made: Any, taken: Sequence[str] = ()) -> Batch:
    """Return what a collate function made as inputs and targets.

    Of a tuple or a list the last is the targets. Of a dict it is the entry that is called so, and a
    single other entry is the module's first argument, unless it has the name of a later one, of
    those that are `taken`. What stands alone is both: an autoencoder is to return its inputs, and
    other losses know what to take of them.
    """
    if isinstance(made, Mapping):
        named = [name for name in _TARGETS if name in made]
        if len(named) == 1 and len(made) > 1:
            inputs = {name: part for name, part in made.items() if name != named[0]}
            first = next(iter(inputs))
            by_name = len(inputs) > 1 or first in taken[1:]
            return Batch(inputs if by_name else inputs[first], made[named[0]])
        raise AsgradError(
            "TorchProblem: a batch that is a dict must have inputs and one of "
            f"{', '.join(_TARGETS)}, got {', '.join(map(str, made)) or 'nothing'}; give a "
            "collate_fn that returns (inputs, targets)."
        )
    if isinstance(made, tuple | list) and len(made) > 1:
        *others, targets = made
        return Batch(tuple(others) if len(others) > 1 else others[0], targets)
    alone = (made[0] if made else None) if isinstance(made, tuple | list) else made
    if alone is not None and not isinstance(alone, str):
        return Batch(alone, alone)
    raise AsgradError(
        "TorchProblem: an item of a data set must be (input, target), (input, input, ..., target) "
        f"or a dict, got {short_repr(made)}; give a collate_fn that returns (inputs, targets)."
    )


def map_tensors(
    function: Callable[[torch.Tensor], Any], nested: Any, others: Callable[[Any], Any] | None = None
) -> Any:
    """Return the same nesting with what `function` makes of its tensors, and `others` of all else;
    without that it stays."""
    if isinstance(nested, torch.Tensor):
        return function(nested)
    if isinstance(nested, PackedSequence):  # whose numbers of rows stay integers, on the CPU
        data, n_rows, order, back = nested
        moved = (part if part is None else function(part) for part in (order, back))
        return PackedSequence(function(data), n_rows, *moved)
    if isinstance(nested, tuple | list):
        parts = [map_tensors(function, part, others) for part in nested]
        return type(nested)(*parts) if hasattr(nested, "_fields") else type(nested)(parts)
    if isinstance(nested, Mapping):
        named = {name: map_tensors(function, part, others) for name, part in nested.items()}
        return named if type(nested) is dict else _like(nested, named)
    return others(nested) if others else nested


def _like(given: Mapping, parts: dict) -> Any:
    """Return a mapping of the same kind, whose entries may be attributes too, with other parts."""
    try:
        made: Any = copy.copy(given)
        for name, part in parts.items():
            made[name] = part
    except Exception:  # one that nobody can write to
        return parts
    return made


def to_device(device: torch.device, nested: Any) -> Any:
    """Return a batch on a device, with objects of the user's own that can be brought there."""
    return map_tensors(
        lambda part: part.to(device),
        nested,
        lambda part: part.to(device) if hasattr(part, "to") else part,
    )


def iter_leaves(nested: Any) -> Iterator[Any]:
    """Yield all that stands in a nesting, in order: tensors, and whatever else there is."""
    if isinstance(nested, Mapping):
        nested = tuple(nested.values())
    if isinstance(nested, tuple | list):
        for part in nested:
            yield from iter_leaves(part)
    else:
        yield nested


def get_tensors(nested: Any) -> list[torch.Tensor]:
    """Return all tensors of a nesting, in order."""
    return [part for part in iter_leaves(nested) if isinstance(part, torch.Tensor)]


def copy_views(item: Any) -> Any:
    """Return an item whose tensors hold no more memory than their own.

    A row of a large tensor is a view of it: who copies the row, or sends it, takes all of that.
    """
    parts = [
        part
        for leaf in iter_leaves(item)
        for part in iter_leaves(leaf if isinstance(leaf, torch.Tensor) else _attributes(leaf))
    ]
    rows = {
        id(part): part.detach().clone()
        for part in parts
        if isinstance(part, torch.Tensor)
        and part.layout == torch.strided
        and part.untyped_storage().nbytes() > part.nbytes
    }
    if rows:
        with suppress(Exception):  # an object that cannot be copied stays
            return copy.deepcopy(item, {id(part): part for part in parts} | rows)
    return item


def _attributes(leaf: Any) -> Any:
    """Return what an object holds, as one of a library for graphs does; of others themselves."""
    return getattr(leaf, "__dict__", None) or leaf


def dense_parts(tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Return the tensors of which a sparse one is made; of another itself."""
    if tensor.layout == torch.strided:
        return (tensor,)
    if tensor.layout == torch.sparse_coo:
        tensor = tensor.coalesce()
        return tensor.indices(), tensor.values()
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return tensor.crow_indices(), tensor.col_indices(), tensor.values()
    return tensor.ccol_indices(), tensor.row_indices(), tensor.values()


def iter_arrays(nested: Any, within: tuple[int, ...] = ()) -> Iterator[np.ndarray]:
    """Yield the bytes of all that stands in an item or a batch: tensors, arrays, images, texts.

    Of an object of the user's own that is what its attributes hold; `within` has the ids of those
    in which it stands itself.
    """
    if isinstance(nested, torch.Tensor):  # NumPy does not know all of torch's types
        for part in dense_parts(nested):
            yield part.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()
    elif isinstance(nested, Mapping):
        for name in nested:
            yield from iter_arrays(str(name), within)
            yield from iter_arrays(nested[name], within)
    elif isinstance(nested, tuple | list):
        for part in nested:
            yield from iter_arrays(part, within)
    else:
        array = np.asarray(nested)
        if array.dtype.kind in "biufc":
            yield array
        elif (own := getattr(nested, "__dict__", None)) and id(nested) not in within:
            yield from iter_arrays(own, (*within, id(nested)))
        else:  # no more than its text is known
            yield np.frombuffer(strip_addresses(str(nested)).encode(), np.uint8)


def strip_addresses(text: str) -> str:
    """Return what objects say of themselves without where they lie in memory."""
    return re.sub(r" at 0x[0-9a-fA-F]+", "", text)


def are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Say whether two tensors hold the same, NaN included."""
    return one.shape == other.shape and all(
        mine.shape == its.shape
        and torch.allclose(mine.to(its.dtype), its, rtol=0, atol=0, equal_nan=True)
        for mine, its in zip(dense_parts(one), dense_parts(other), strict=True)
    )
