"""Iterable data sets, whose items come one after the other; needs the extra `torch`."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError, describe_error
from asgrad.problems.torch.batch import Batch, DefaultCollate, as_batch, to_device, iter_arrays
from asgrad.problems.torch.data import read_data
from asgrad.problems.torch.random import seed_global_rngs
from asgrad.problems.torch.shards import DatasetSource, ShardedData, TensorSource, BatchBuffer, collate_items

_LOOKED_AT = 4  # items of a stream, at every evaluation
_TRIED = 8  # items that are read by two iterators at once


@dataclass
class _Place:
    """How far a thread has read a worker's stream."""

    items: Iterator[Any]
    next_draw: int = 0


class IterableShards(ShardedData):
    """Batches of iterable data sets: draw k of a worker is the k-th batch of its stream.

    A worker's stream is its own data set, or, where all share one, every n-th item of it, from item
    i of worker i on; at its end it begins again. A draw must follow from worker and number alone,
    so that it can be had again: `iter(data)` begins anew whenever it is called, beside others, and
    gives the same items, but for what an item draws from the global generators, which are seeded by
    (`seed`, worker, draw). Where a thread has read beyond a draw, or not as far, it reads on from
    the stream's beginning, or from where it is.

    Parameters
    ----------
    data : list of IterableDataset
        One a worker, or one for all.
    n_workers : int
    collate : callable, optional
    taken : sequence of str
        What the module's parameters are called.
    n_evaluated : int, optional
        So many items, the first of every stream, are evaluated; None: one pass over all.
    seed : int
    """

    def __init__(
        self,
        data: list[Any],
        n_workers: int,
        collate: Callable[[list], Any] | None,
        taken: Sequence[str],
        n_evaluated: int | None,
        seed: int,
    ):
        self._data, self._n_workers, self._seed = data, n_workers, seed
        self._collate, self._taken = DefaultCollate(taken) if collate is None else collate, taken
        for one in data:
            _check_beginning(one)
        most = None if n_evaluated is None else max(1, n_evaluated // n_workers)
        parts = [self._first(worker, most) for worker in range(n_workers)]
        items = [item for part in parts for item in part]
        source: TensorSource | DatasetSource = read_data(items, "data", collate, taken)
        if isinstance(source, DatasetSource):
            self._collate = source.collate  # it leaves items alone, which a data set may keep
        super().__init__(source, np.cumsum([0, *map(len, parts)]), None, seed)
        for worker in range(n_workers):
            self._check_same(worker, self._first(worker, _LOOKED_AT))
        self._device = torch.device("cpu")
        self._local = threading.local()

    def __getstate__(self) -> dict[str, Any]:
        """Return all but where the threads are."""
        return {name: value for name, value in self.__dict__.items() if name != "_local"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Take over what `__getstate__` returned."""
        self.__dict__.update(state)
        self._local = threading.local()

    def part_of(self, worker: int) -> ShardedData:
        """Return the stream of one worker alone."""
        own = copy.copy(self)
        own.source, own.bounds = self.source.part(np.arange(1)), np.array([0, 1])
        own.evaluated = [np.arange(1)]
        if len(self._data) > 1:
            own._data = [one if i == worker else None for i, one in enumerate(self._data)]
        return own

    def to_device(self, device: torch.device) -> ShardedData:
        """Return the rows on a device."""
        moved = super().to_device(device)
        assert isinstance(moved, IterableShards)
        moved._device = device
        return moved

    def get_batch_size(self, worker: int, batch: int) -> int:
        """Return how many rows a stochastic gradient takes."""
        return batch

    def sample_batch(
        self, worker: int, draw: int, batch: int, rng: np.random.Generator, tray: BatchBuffer | None = None
    ) -> Batch:
        """Return batch number `draw` of a worker's stream."""
        places: dict[int, _Place] = self._local.__dict__.setdefault("places", {})
        place = places.pop(worker, None)  # put back once it could be read
        if place is None or place.next_draw > draw:
            place = _Place(self._endless(worker))
        while True:
            with seed_global_rngs(self._seed, worker, place.next_draw):
                items = list(islice(place.items, batch))
                place.next_draw += 1
                if place.next_draw > draw:
                    made = as_batch(collate_items(self._collate, items), self._taken)
                    break
        places[worker] = place
        return Batch(*to_device(self._device, made))

    def iter_chunks(self, i: int, most: int) -> Iterator[Batch]:
        """Yield the evaluated rows of a worker, if its stream still begins as it did."""
        self._check_same(i, self._first(i, _LOOKED_AT))
        yield from super().iter_chunks(i, most)

    def _stream(self, worker: int) -> Iterator[Any]:
        """Begin one pass over a worker's items."""
        if len(self._data) > 1:
            return iter(self._data[worker])
        return islice(iter(self._data[0]), worker, None, self._n_workers)

    def _endless(self, worker: int) -> Iterator[Any]:
        """Yield a worker's items, pass after pass."""
        while True:
            n_items = 0
            for item in self._stream(worker):
                n_items += 1
                yield item
            if n_items == 0:
                raise AsgradError("TorchProblem: a data set must keep its items, got none.")

    def _first(self, worker: int, most: int | None) -> list[Any]:
        """Return the first items of a worker's stream."""
        with seed_global_rngs(self._seed, worker):
            found = _read(lambda: self._stream(worker), most)
        if not found:
            raise AsgradError(f"TorchProblem: worker {worker} has no item of the data; take fewer.")
        return found


def read_first_items(data: Any, most: int | None) -> list[Any]:
    """Return the first items of an iterable data set, or all."""
    with seed_global_rngs(0):
        return _read(lambda: iter(data), most)


def _read(begin: Callable[[], Iterator[Any]], most: int | None) -> list[Any]:
    """Return the first items of what begins, or all; say after how many it fails."""
    found: list[Any] = []
    try:
        found.extend(islice(begin(), most))
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: an iterable data set cannot be read beyond its first {len(found)} "
            f"items: {describe_error(error)}; mend it, or evaluate fewer (evaluation_rows)."
        ) from error
    return found


def _check_beginning(data: Any) -> None:
    """Refuse a data set that does not begin anew, beside others, whenever it is iterated."""
    found: tuple[list[Any], list[Any]] = ([], [])
    try:
        both = iter(data), iter(data)
        for k in range(_TRIED):
            for items, kept in zip(both, found, strict=True):
                with seed_global_rngs(k):
                    kept.extend(islice(items, 1))
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: the iterable data set cannot be read: {describe_error(error)}"
        ) from error
    ones, others = ([part.tobytes() for part in iter_arrays(kept)] for kept in found)
    if ones != others:
        raise AsgradError(
            "TorchProblem: an iterable data set must give the same items whenever iter(data) is "
            "called, also beside another that is being read, so that a run can be replayed; got "
            "others. Let __iter__ begin anew, and draw from the global generators; they are seeded."
        )
