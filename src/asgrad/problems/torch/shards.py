"""Rows for PyTorch modules, dealt out to workers; needs the extra `torch`."""

from __future__ import annotations

import copy
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset

from asgrad.errors import AsgradError, describe_error
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.torch.batch import (
    Batch,
    DefaultCollate,
    as_batch,
    to_device,
    map_tensors,
    copy_views,
    iter_arrays,
    get_tensors,
)
from asgrad.problems.torch.random import seed_global_rngs
from asgrad.problems.torch.serialization import prepare_for_pickling
from asgrad.problems.torch.settings import reproducible_settings

_LOOKS_EVERY = 16  # batches
_COLLATE_TIMEOUT = 2.0  # seconds
_COLLATING: list[Any] = [threading.RLock(), 0.0]  # and since when it is held


class TensorSource:
    """Rows that stand in tensors, one after the other."""

    draws = False
    """Whether rows are drawn anew, from a global generator, whenever they are read."""

    def __init__(self, inputs: Any, targets: Any):
        self.inputs, self.targets = inputs, targets
        self.n_rows = len(get_tensors((inputs, targets))[0])

    def __reduce__(self) -> tuple[Any, ...]:
        """Return what another process is sent."""
        return TensorSource, prepare_for_pickling((self.inputs, self.targets))

    def take(self, rows: Any) -> Batch:
        """Return some rows: a slice, or int64 of shape (n_rows,)."""
        picked = rows if isinstance(rows, slice) else torch.from_numpy(rows)

        def pick(part: torch.Tensor) -> torch.Tensor:
            if isinstance(picked, slice) or not (part.is_cpu and part.is_contiguous()):
                return part[picked]
            return part.index_select(0, picked)  # the same, in half the time

        return Batch(map_tensors(pick, self.inputs), map_tensors(pick, self.targets))

    def ordered(self, order: np.ndarray) -> TensorSource:
        """Return the rows in another order."""
        return TensorSource(*self.take(order))

    part = ordered

    def to_device(self, device: torch.device) -> TensorSource:
        """Return the rows on a device."""
        return TensorSource(*map_tensors(lambda part: part.to(device), (self.inputs, self.targets)))

    def probe_targets(self) -> Any:
        """Return the targets of all rows."""
        return self.targets

    def parts(self) -> tuple[np.ndarray, ...]:
        """Return what tells these rows from others."""
        return tuple(iter_arrays((self.inputs, self.targets)))


class BatchBuffer:
    """One thread's batch, into which it gathers rows again and again.

    NumPy does that in a fifth of the time in which PyTorch makes new tensors. These are PyTorch's
    own, aligned as ever: bits may depend on that.
    """

    def __init__(self, source: TensorSource, n_rows: int):
        self.source, self.n_rows = source, n_rows
        self._batch = source.take(np.zeros(n_rows, np.int64))
        pairs = zip(get_tensors(source.take(slice(None))), get_tensors(self._batch), strict=True)
        self._pairs: list[tuple[np.ndarray, np.ndarray]] | None = None
        with suppress(TypeError, RuntimeError):  # of another dtype, layout or device than NumPy's
            arrays = [(whole.numpy(), part.numpy()) for whole, part in pairs]
            if all(one.flags.c_contiguous for pair in arrays for one in pair):
                self._pairs = arrays

    def take(self, rows: np.ndarray, first: int = 0) -> Batch:
        """Return some rows, counted from `first`, which stay until others are taken."""
        if self._pairs is None:
            return self.source.take(first + rows)
        for whole, part in self._pairs:
            whole[first:].take(rows, 0, part, "clip")  # "raise" would go by way of a copy
        # New objects: a module may give them a gradient or other numbers, or know them again.
        (inputs, targets), anew = self._batch, torch.Tensor.detach
        return Batch(map_tensors(anew, inputs), map_tensors(anew, targets))


class DatasetSource:
    """Rows that are items of a data set, read and put together whenever they are needed.

    Parameters
    ----------
    data : map-style data set, or a list of items
    collate : callable
        collate(items) → a batch.
    taken : sequence of str
        What the module's parameters are called.
    known : array of int
        Some items, from which is seen what all are like.
    draws : bool
        Whether items, or batches of them, are drawn anew, from a global generator, whenever they
        are read.
    marks : dict of int to tuple, optional
        What `compute_checksum` says of some items. They must stay as they are, and all others as they are
        when they are first read.
    drawn_marks : dict of int to tuple, optional
        The same of items that are drawn anew, see `compute_seeded_checksum`; one is read again now and then.
    """

    def __init__(
        self,
        data: Any,
        collate: Callable[[list], Any],
        taken: Sequence[str],
        known: Sequence[int],
        draws: bool = False,
        marks: Mapping[int, tuple[int, int]] | None = None,
        drawn_marks: Mapping[int, tuple[int, int]] | None = None,
    ):
        self.data, self.collate, self.known, self.draws = data, collate, known, draws
        self._taken, self.seeded_checksums, self._n_batches = taken, drawn_marks or {}, 0
        self.n_rows = self.n_items = len(data)
        self._marks = np.zeros(self.n_items if marks else 0, np.uint32)
        """Of every item that has been read its CRC-32, or 1 for 0."""
        for i, (_, mark) in (marks or {}).items():
            self._marks[i] = mark or 1
        self.order = np.arange(self.n_rows)
        self.device = torch.device("cpu")

    def __copy__(self) -> DatasetSource:
        """Return the same, with the very data."""
        made = object.__new__(DatasetSource)
        vars(made).update(vars(self))
        return made

    def __getstate__(self) -> dict[str, Any]:
        """Return what another process is sent."""
        return vars(self) | {"data": prepare_for_pickling(self.data)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Take it over; marks are written to."""
        vars(self).update(state, _marks=state["_marks"].copy())

    def take(self, rows: Any) -> Batch:
        """Return some rows: a slice, or int64 of shape (n_rows,)."""
        picked = self.order[rows].tolist()
        if len(self.data) != self.n_items:
            raise AsgradError(
                f"TorchProblem: the data set must stay as it was, with {self.n_items} items, got "
                f"{len(self.data)}."
            )
        items = [read_item(self.data, i) for i in picked]
        for i, item in zip(picked, items if self._marks.size else (), strict=False):
            mark = compute_checksum(item)[1] or 1
            self._marks[i] = self._marks[i] or mark
            _check_mark(i, mark, self._marks[i])
        turn, rest = divmod(self._n_batches, _LOOKS_EVERY)
        if self.seeded_checksums and rest == 0:
            i = list(self.seeded_checksums)[turn % len(self.seeded_checksums)]
            _check_mark(i, compute_seeded_checksum(self.data, i), self.seeded_checksums[i])
        self._n_batches += 1  # not before: what has changed is refused from then on
        batch = as_batch(collate_items(self.collate, items, picked), self._taken)
        return Batch(*to_device(self.device, batch))

    def ordered(self, order: np.ndarray) -> DatasetSource:
        """Return the rows in another order."""
        moved = copy.copy(self)
        moved.order = self.order[order]
        moved.n_rows = len(order)
        return moved

    def part(self, rows: np.ndarray) -> DatasetSource:
        """Return some rows without the others, of a list, or of several data sets if one has them.

        Another data set stays whole: it reads its items from somewhere.
        """
        kept, picked = self.ordered(rows), self.order[rows]
        if isinstance(self.data, list):
            kept.data = [copy_views(self.data[i]) for i in picked]
            kept.order, kept.seeded_checksums = np.arange(picked.size), {}
            kept._marks = self._marks[:0]  # nobody else has these items
        elif isinstance(self.data, ConcatDataset):
            ends = np.array(self.data.cumulative_sizes)
            owner = int(np.searchsorted(ends, picked[0], side="right"))
            first = int(ends[owner - 1]) if owner else 0
            if picked.min() < first or picked.max() >= ends[owner]:
                return kept
            kept.data, kept.order = self.data.datasets[owner], picked - first
            kept._marks = self._marks[first : ends[owner]]
            drawn = self.seeded_checksums.items()
            kept.seeded_checksums = {i - first: mark for i, mark in drawn if first <= i < ends[owner]}
        kept.n_items, kept.known = len(kept.data), [0]
        return kept

    def to_device(self, device: torch.device) -> DatasetSource:
        """Return the rows such that batches are on a device."""
        moved = copy.copy(self)
        moved.device = device
        return moved

    def probe_targets(self) -> Any:
        """Return the targets of some rows."""
        with seed_global_rngs(0):
            made = collate_items(
                self.collate, [read_item(self.data, i) for i in self.known], self.known
            )
            return as_batch(made).targets

    def parts(self) -> tuple[np.ndarray, ...]:
        """Return what tells these rows from others, as far as some items do."""
        with seed_global_rngs(0):
            some = [read_item(self.data, i) for i in self.known]
        return (self.order, *iter_arrays(some))


def compute_checksum(item: Any) -> tuple[int, int]:
    """Return how many bytes there are in an item, and their CRC-32."""
    n_bytes = mark = 0
    for numbers in iter_arrays(item):
        n_bytes += numbers.nbytes
        mark = zlib.crc32(np.ascontiguousarray(numbers).tobytes(), mark)
    return n_bytes, mark


def compute_seeded_checksum(data: Any, i: int) -> tuple[int, int]:
    """Return `compute_checksum` an item that is drawn anew, as it is when generators are seeded by 0."""
    with seed_global_rngs(0), reproducible_settings(torch.device("cpu")):
        return compute_checksum(read_item(data, i))


def _check_mark(i: int, found: Any, known: Any) -> None:
    """Refuse an item that has changed."""
    if found != known:
        raise AsgradError(
            f"TorchProblem: item {i} of the data set must stay as it was when it was first read, "
            "got another."
        )


def read_item(data: Any, i: int) -> Any:
    """Return an item of a data set; name it if it cannot be read."""
    try:
        return data[i]
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: item {i} of the data set cannot be read: {describe_error(error)}; mend "
            "it, or leave it out with torch.utils.data.Subset."
        ) from error


@contextmanager
def _collating() -> Iterator[None]:
    """Let threads call a user's collate_fn in turn: its tokenizer is set anew for every text.

    Who has waited long takes another lock, from now on: the call before may never end.
    """
    while not (lock := _COLLATING[0]).acquire(timeout=_COLLATE_TIMEOUT):
        if _COLLATING[0] is lock and time.monotonic() - _COLLATING[1] >= _COLLATE_TIMEOUT:
            _COLLATING[0] = threading.RLock()
    _COLLATING[1] = time.monotonic()
    try:
        yield
    finally:
        lock.release()


def collate_items(collate: Callable[[list], Any], items: list, numbers: Sequence[int] = ()) -> Any:
    """Return a batch of items, which have these numbers; say what to do if there is none."""
    is_default = collate is torch.utils.data.default_collate or isinstance(collate, DefaultCollate)
    try:
        with nullcontext() if is_default else _collating():
            return collate(items)
    except Exception as error:
        remedy = (
            "; give a collate_fn that puts such items together, for instance by padding them, or, "
            "if each has all rows of a worker, TensorDataset(inputs, targets) in its place"
        )
        if not is_default:
            found = [i for i, item in zip(numbers, items, strict=False) if _fails(collate, item)]
            is_known = 0 < len(found) < max(len(items), 2)
            remedy = f"; it fails on item {found[0]} alone" if is_known else ""
            remedy += "; mend it, or begin anew without what it does not take, by a Subset"
        raise AsgradError(
            f"TorchProblem: collate_fn fails on {len(items)} items of the data set: "
            f"{describe_error(error)}{remedy}"
        ) from error


def _fails(collate: Callable[[list], Any], item: Any) -> bool:
    """Say whether an item alone cannot be made a batch."""
    with suppress(Exception), _collating():
        collate([item])
        return False
    return True


class ShardedData:
    """Inputs and targets on a device, in order of their shards, and which of them are evaluated.

    Every worker has a shard of its own, or there is one shard for all of them.

    Parameters
    ----------
    source : Tensors or Items
    bounds : numpy.ndarray
        int64; rows bounds[i] to bounds[i + 1] − 1 are shard i.
    n_evaluated : int, optional
        At most so many, or one a shard, are evaluated: as many of every shard as it has, up to the
        same number, drawn with `seed`; None: all.
    """

    def __init__(
        self, source: TensorSource | DatasetSource, bounds: np.ndarray, n_evaluated: int | None, seed: int
    ):
        self.source, self.bounds = source, bounds
        self._marks: dict[Any, tuple[int, int]] = {}
        self.evaluated = [np.arange(first, end) for first, end in pairwise(bounds)]
        if n_evaluated is not None and n_evaluated < source.n_rows:
            rng = generator(stream_key(seed, Purpose.EVALUATION))
            most = max(1, n_evaluated // len(self.evaluated))
            self.evaluated = [
                rows[np.sort(rng.permutation(len(rows))[:most])] for rows in self.evaluated
            ]

    def part_of(self, worker: int) -> ShardedData:
        """Return the rows of one worker alone, whoever asks for a shard gets that; or these very
        rows, where their data set would go whole to every worker."""
        own = np.arange(*self._place(worker))
        part = self.source.part(own)
        if isinstance(part, DatasetSource) and part.data is getattr(self.source, "data", None):
            return self
        return ShardedData(part, np.array([0, own.size]), 1, 0)

    def to_device(self, device: torch.device) -> ShardedData:
        """Return the rows on a device."""
        moved = copy.copy(self)
        moved.source = self.source.to_device(device)
        return moved

    def _place(self, worker: int) -> tuple[int, int]:
        """Return where a worker's shard begins and ends."""
        i = min(worker, len(self.bounds) - 2)
        first, end = self.bounds[i : i + 2].tolist()
        return first, end

    def size(self, worker: int) -> int:
        """Return how many rows a worker's shard has."""
        first, end = self._place(worker)
        return end - first

    def shard(self, worker: int, most: int | None = None) -> Batch:
        """Return the rows of a worker's shard, or the first of them."""
        first, end = self._place(worker)
        return self.source.take(slice(first, end if most is None else min(end, first + most)))

    @property
    def is_shared(self) -> bool:
        """Whether there is one shard for all workers."""
        return len(self.bounds) == 2

    def get_batch_size(self, worker: int, batch: int) -> int:
        """Return how many rows a stochastic gradient takes."""
        return min(batch or self.size(worker), self.size(worker))

    def sample_batch(
        self, worker: int, draw: int, batch: int, rng: np.random.Generator, tray: BatchBuffer | None = None
    ) -> Batch:
        """Return the rows of one stochastic gradient, without replacement; all for batch 0."""
        first, end = self._place(worker)
        if not 0 < batch < end - first:
            return self.shard(worker)
        rows = rng.choice(end - first, batch, replace=False)
        return tray.take(rows, first) if tray else self.source.take(first + rows)

    def chunk_indices(self, i: int, most: int) -> list[np.ndarray]:
        """Return which evaluated rows of a shard go into which piece, of at most so many rows.

        Their sizes are nearly equal. Row k of p pieces, and every p-th after it, go to piece k, so
        that each is like the whole if rows are sorted.
        """
        n_pieces = -(-len(self.evaluated[i]) // most)
        return [self.evaluated[i][k::n_pieces] for k in range(n_pieces)]

    def _check_same(self, key: Any, found: Any) -> None:
        """Refuse what is not as it was when it was first read."""
        mark = compute_checksum(found)
        if self._marks.setdefault(key, mark) != mark:
            raise AsgradError(
                "TorchProblem: the data set must stay as it was when the problem was built, got "
                "other items in an evaluation; give it back what it had, and resume."
            )

    def iter_chunks(self, i: int, most: int) -> Iterator[Batch]:
        """Yield the evaluated rows of a shard, piece by piece.

        Rows that are drawn anew whenever they are read are the same in every evaluation.
        """
        for k, rows in enumerate(self.chunk_indices(i, most)):
            if self.source.draws:
                with seed_global_rngs(i, k):
                    batch = self.source.take(rows)
                if k == 0:  # other rows are looked at whenever they are read
                    self._check_same((i, most), batch)
            else:
                batch = self.source.take(rows)
            yield batch
