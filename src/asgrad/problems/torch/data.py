"""Data sets as PyTorch's users have them, read for a problem; needs the extra `torch`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset

from asgrad._utils.system import available_memory
from asgrad.errors import AsgradError, ArgumentTypeError, short_repr
from asgrad.problems.data import check_order
from asgrad.problems.torch.batch import (
    Batch,
    DefaultCollate,
    is_string_column,
    as_batch,
    map_tensors,
    copy_views,
    get_tensors,
)
from asgrad.problems.torch.random import seed_global_rngs, get_global_rng_state
from asgrad.problems.torch.settings import reproducible_settings
from asgrad.problems.torch.shards import (
    DatasetSource,
    TensorSource,
    compute_seeded_checksum,
    compute_checksum,
    collate_items,
    read_item,
)

_TRIED = 100  # items that are read several times
_COLLATED = 8  # items that are put together to see what becomes of them
_CPU = torch.device("cpu")
_SHARE = 0.25  # of the free memory, that the items of a data set may take


def as_dataset_list(data: Any) -> list | None:
    """Return the data sets of a list of them, one a worker; None if it is something else.

    A list of items is a data set itself: items are tuples, dicts or arrays.
    """
    if not isinstance(data, list) or not data:
        return None
    for one in data:
        is_item = isinstance(one, tuple | list | Mapping | torch.Tensor | np.ndarray | str)
        if is_item or not (hasattr(one, "__getitem__") or isinstance(one, IterableDataset)):
            return None
    return data


def _is_column(part: Any) -> bool:
    """Say whether something has a number, or several, of every row."""
    return hasattr(part, "__array__") or isinstance(part, Sequence)


def read_data(
    data: Any, name: str, collate: Callable[[list], Any] | None, taken: Sequence[str]
) -> TensorSource | DatasetSource:
    """Return rows of numbers, finite and of equal length, or the items of a data set.

    Items are read once, and kept, if they are the same whenever they are read and take no more than
    a quarter of the free memory; they are kept as tensors where no `collate` is given, unless
    there are texts among what the module's parameters are called, `taken`.

    Raises
    ------
    AsgradError
        Also if an item is another when it is read again, however the generators stand.
    """
    if any(isinstance(one, DataLoader) for one in (data if isinstance(data, list) else [data])):
        raise ArgumentTypeError(
            f"TorchProblem: {name} must be a data set, got a DataLoader; give its .dataset, "
            "what it has of batch_size and collate_fn as batch and collate_fn, and for a sampler "
            "of its own Subset(dataset, list(sampler))."
        )
    several = as_dataset_list(data)
    if several:
        empty = [i for i, one in enumerate(several) if len(one) == 0]
        if empty:
            raise AsgradError(
                f"TorchProblem: every data set of the list given as {name} must have rows, got "
                f"none in number {empty[0]}; leave it out."
            )
        data = ConcatDataset(several)
    if hasattr(data, "__array__"):
        data = (data,) if collate is None else _items_of(data, name)
    is_named = isinstance(data, Mapping)
    others = [one for one in data.values() if not _is_column(one)] if is_named else []
    if as_dataset_list(others):
        names = [short_repr(name) for name in data]
        raise ArgumentTypeError(
            f"TorchProblem: {name} must be one data set, got a dict of {', '.join(names)}; give "
            f"the one that is for training, as data[{names[0]}], and another as test."
        )
    is_pair = isinstance(data, tuple) and len(data) == 2
    if is_pair:
        check_order("TorchProblem", "targets", *data)
    are_arrays = isinstance(data, tuple) and all(hasattr(part, "__array__") for part in data)
    if is_pair or (are_arrays and data) or is_named:
        if collate is None:
            batch = as_batch(DefaultCollate(taken).drop_unused_strings(data), taken)
            if not _has_texts(batch):
                return _checked(batch, name)
        data = _items_of(data, name)
    if isinstance(data, str) or not (hasattr(data, "__len__") and hasattr(data, "__getitem__")):
        raise ArgumentTypeError(
            f"TorchProblem: {name} must be (inputs, targets) or a data set, got {short_repr(data)}."
        )
    return _read_items(data, name, DefaultCollate(taken) if collate is None else collate, taken)


def _has_texts(batch: Batch) -> bool:
    """Say whether the module is given texts by name."""
    return isinstance(batch.inputs, Mapping) and any(map(is_string_column, batch.inputs.values()))


def _read_items(
    data: Any, name: str, collate: Callable[[list], Any], taken: Sequence[str]
) -> TensorSource | DatasetSource:
    """Return what `read_data` does, of a map-style data set."""
    if len(data) == 0:
        raise AsgradError(f"TorchProblem: the data set given as {name} is empty.")
    known = np.linspace(0, len(data) - 1, min(len(data), _TRIED)).round().astype(int).tolist()
    marks, draws = _marks_of(data, name, known)
    draws_together = False  # as a collate function does that masks words
    if not isinstance(collate, DefaultCollate):
        # The longest, of which a collate function may take a random part.
        largest = sorted(zip(marks, known, strict=True), reverse=True)[:_COLLATED]
        with seed_global_rngs(0):
            some = [read_item(data, i) for _, i in largest]
            before = get_global_rng_state(_CPU)
            collate = _leaving_alone(collate, some)
            draws_together = get_global_rng_state(_CPU) != before
    n_bytes = sum(size for size, _ in marks) / len(known) * len(data)
    if draws or n_bytes > _SHARE * available_memory():
        kept = {} if draws else dict(zip(known, marks, strict=True))
        drawn = {i: compute_seeded_checksum(data, i) for i in known if draws}
        return DatasetSource(data, collate, taken, known, draws or draws_together, kept, drawn)
    with seed_global_rngs(0):
        items = [read_item(data, i) for i in range(len(data))]
    if isinstance(collate, DefaultCollate):
        batch = as_batch(collate_items(collate, items), taken)
        if not _has_texts(batch):
            return _checked(batch, name)
    return DatasetSource([*map(copy_views, items)], collate, taken, known, draws_together)


def _marks_of(data: Any, name: str, known: list[int]) -> tuple[list[tuple[int, int]], bool]:
    """Return `compute_checksum` some items, and whether they are drawn anew from a global generator.

    Refuse those that are others whenever they are read.
    """
    marks, draws = [], False
    for seed in (0, 1, 0):
        with seed_global_rngs(seed), reproducible_settings(_CPU):  # as when gradients read them
            before = get_global_rng_state(_CPU)
            marks.append([compute_checksum(read_item(data, i)) for i in known])
            draws = get_global_rng_state(_CPU) != before  # a rare transform may not have changed any
    if marks[0] != marks[2]:
        raise AsgradError(
            f"TorchProblem: an item of {name} must be the same whenever it is read, but for what it"
            " draws from the global generators of torch, NumPy and Python, which are seeded for "
            "every gradient; it changes, or draws from a generator of its own. Give random "
            "transforms as augment=, and draw there from its rng."
        )
    return marks[0], draws


def _items_of(columns: Any, name: str) -> list:
    """Return the rows of columns, and of tuples and dicts of them, one by one."""
    if isinstance(columns, Mapping):
        rows = _items_of(tuple(columns.values()), name)
        return [dict(zip(columns, row, strict=True)) for row in rows]
    if not isinstance(columns, tuple):
        is_table = hasattr(columns, "__array__") and not isinstance(columns, torch.Tensor)
        return list(np.require(columns, requirements="W") if is_table else columns)
    parts = [_items_of(part, name) for part in columns]
    lengths = sorted({len(part) for part in parts})
    if len(lengths) > 1:
        raise AsgradError(
            f"TorchProblem: {name} must have as many inputs as targets, got "
            f"{' and '.join(map(str, lengths))}."
        )
    return list(zip(*parts, strict=True))


def _leaving_alone(collate: Callable[[list], Any], items: list) -> Callable[[list], Any]:
    """Return a collate function that leaves items as they are: they are read once, and used again.

    One that takes entries out of them, or writes to their tensors, is given copies.
    """
    try:
        given = copy.deepcopy(items)
        collate(given[:])
    except Exception:  # it is said why where a batch is needed
        return collate
    same = all(compute_checksum(one) == compute_checksum(other) for one, other in zip(given, items, strict=True))
    return collate if same else partial(_collate_copies, collate)


def _collate_copies(collate: Callable[[list], Any], items: list) -> Any:
    """Put copies of items together."""
    return collate(copy.deepcopy(items))


def get_split_labels(source: TensorSource | DatasetSource, split: Any) -> np.ndarray:
    """Return one label a row, by which rows are dealt out; refuse a split that needs what is not.

    Splits that need none get zeros where a row has several numbers, or would have to be read.
    """
    needed = isinstance(split, str) and split in ("label", "dirichlet")
    if isinstance(source, DatasetSource):
        if not needed:
            return np.zeros(source.n_rows)
        with seed_global_rngs(0):
            parts = [source.take(np.array([i])).targets for i in range(source.n_rows)]
        single = all(isinstance(part, torch.Tensor) and part.numel() == 1 for part in parts)
        if single:
            return np.array([float(part) for part in parts])
        shape = "several numbers a row"
    else:
        targets = source.targets
        if isinstance(targets, torch.Tensor) and targets.numel() == len(targets):
            found: np.ndarray = targets.reshape(-1).double().numpy()
            return found
        is_one = isinstance(targets, torch.Tensor)
        shape = f"shape {tuple(targets.shape)}" if is_one else "several kinds"
    if needed:
        raise AsgradError(
            f"TorchProblem: split {split!r} deals rows out by their one target, got targets of "
            f"{shape}; take another split."
        )
    return np.zeros(source.n_rows)


def _checked(batch: Batch, name: str) -> TensorSource:
    """Return inputs and targets as tensors with one row a sample, finite and of equal length."""
    inputs, targets = (
        _as_tensors(part, f"{what} of {name}")
        for part, what in zip(batch, ("inputs", "targets"), strict=True)
    )
    lengths = [
        {len(part) if part.ndim else 0 for part in get_tensors(side)} for side in (inputs, targets)
    ]
    if lengths[0] != lengths[1] or len(lengths[0]) != 1 or 0 in lengths[0]:
        said = [" and ".join(map(str, sorted(several))) or "no" for several in lengths]
        raise AsgradError(
            f"TorchProblem: {name} must have one target a row and at least one row, got "
            f"{said[0]} inputs and {said[1]} targets."
        )
    for side, what in ((inputs, "inputs"), (targets, "targets")):
        for part in get_tensors(side):
            if part.is_floating_point() and not torch.isfinite(part).all():
                raise AsgradError(f"TorchProblem: the {what} of {name} must be finite.")
    return TensorSource(*map_tensors(lambda part: part.cpu(), (inputs, targets)))


def _is_part(one: Any) -> bool:
    """Say whether what stands in a list is a part of a batch, and no row."""
    return isinstance(one, torch.Tensor | Mapping)


def _as_tensors(part: Any, name: str) -> Any:
    """Return arrays, lists of numbers and tensors, in tuples and dicts, as tensors."""
    if isinstance(part, Mapping):
        return {key: _as_tensors(value, f"{key!r} in the {name}") for key, value in part.items()}
    if isinstance(part, tuple):
        parts = [_as_tensors(value, name) for value in part]
        return type(part)(*parts) if hasattr(part, "_fields") else tuple(parts)
    if isinstance(part, Sequence) and not isinstance(part, str | list):
        part = part[:]  # a column that is read when it is asked for
    if isinstance(part, list) and (get_tensors(part[:1]) or any(map(_is_part, part))):
        return [_as_tensors(value, name) for value in part]
    if hasattr(part, "__array__") and not isinstance(part, torch.Tensor):  # pandas has its own
        part = np.require(part, requirements="W")  # torch warns of what it might write to
        if min(part.strides, default=0) < 0:  # read backwards, which torch does not
            part = part.copy()
    try:
        if not isinstance(part, torch.Tensor | np.ndarray | list):
            raise TypeError
        found = torch.as_tensor(part).detach()
        if found.layout != torch.strided or found.is_nested:
            raise TypeError("it is sparse or nested; call .to_dense()")
        return found
    except (TypeError, ValueError, RuntimeError, OverflowError) as error:
        why = f": {error}" if str(error) else ""
        raise ArgumentTypeError(
            f"TorchProblem: the {name} must be tensors or arrays of numbers, a row a sample, got "
            f"{short_repr(part)}{why}; leave out what the module does not take."
        ) from error
