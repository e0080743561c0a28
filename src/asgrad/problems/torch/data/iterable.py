"""Reproducible mini-batches from iterable datasets."""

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
from asgrad.problems.datasets.stored_preparation import get_stored_preparation
from asgrad.problems.torch.data.batch import Batch, as_batch, iter_arrays, to_device
from asgrad.problems.torch.data.data_loading import read_data
from asgrad.problems.torch.data.sample_sources import BatchBuffer, DatasetSource, collate_items
from asgrad.problems.torch.data.shards import RunDraw, ShardedData
from asgrad.problems.torch.data.transfers import upload
from asgrad.problems.torch.global_rng import seed_global_rngs

_N_RECHECKED = 4  # items per stream rechecked at every evaluation
_MAX_CURSORS = 64  # per thread and worker; each stepsize of a replay needs one
_N_PROBED = 8  # items compared between two concurrent iterators


@dataclass(eq=False)
class _StreamCursor:
    """A thread's iterator over a worker's items, and the index of the batch that it yields next."""

    items: Iterator[Any]
    run: tuple[int, ...]
    """The key of the run, if the stream follows one."""
    next_draw: int = 0


class IterableShards(ShardedData):
    """Shards backed by iterable datasets: draw k of a worker is the k-th batch of its stream.

    A worker's stream is its own dataset or, if n workers share one, every n-th item starting at the
    worker's index. Streams restart when they are exhausted. One stream per worker is cheaper, and
    avoids overlap if the stream shuffles itself.

    For replay, a batch must depend only on the worker and the draw. So every `iter(data)` must
    start from the beginning, independently of other iterators, and yield the same items. Items may
    use the global generators, which are seeded by `seed`, the run's seed, the worker and the draw.
    A thread skips ahead to reach a later draw, and opens another iterator to reach an earlier one.
    Each stepsize of a replay thus reads the stream once.

    Parameters
    ----------
    data : list of IterableDataset
        One dataset per worker, or a single shared one.
    n_workers : int
        Number of workers.
    collate : callable
        The user's collate function, or a `DefaultCollate`.
    arg_names : sequence of str
        Parameter names of the module's `forward`.
    n_evaluated : int or None
        Total number of items to evaluate, taken from the start of each stream. None: one full pass.
    seed : int
        Seed of the global generators.
    """

    def __init__(
        self,
        data: list[Any],
        n_workers: int,
        collate: Callable[[list], Any],
        arg_names: Sequence[str],
        n_evaluated: int | None,
        seed: int,
    ):
        self._data, self._n_workers, self._seed = data, n_workers, seed
        self._collate = self._given_collate = collate
        self.follows_key = get_stored_preparation().get("seeded streams", True)
        self._arg_names = arg_names
        for dataset in data:
            _check_restartable(dataset)
        limit = None if n_evaluated is None else max(1, n_evaluated // n_workers)
        parts = [self._read_first(worker, limit) for worker in range(n_workers)]
        items = [item for part in parts for item in part]
        source = read_data(items, "data", collate, arg_names)
        if isinstance(source, DatasetSource):
            self._collate = source.collate  # does not modify items that a dataset caches
        super().__init__(source, np.cumsum([0, *map(len, parts)]), None, seed)
        for worker in range(n_workers):
            self._check_same(worker, self._read_first(worker, _N_RECHECKED))
        self._device = torch.device("cpu")
        self._local = threading.local()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without the threads' stream positions."""
        return {name: value for name, value in self.__dict__.items() if name != "_local"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore the state, with all streams at their beginning."""
        self.__dict__.update(state)
        self._local = threading.local()

    def with_evaluated(self, n_evaluated: int | None) -> ShardedData:
        """Return these streams with another number of evaluated items, which are read again."""
        streams = self._data, self._n_workers, self._given_collate, self._arg_names
        return IterableShards(*streams, n_evaluated, self._seed).to_device(self._device)

    def for_worker(self, worker: int) -> ShardedData:
        """Return a copy that holds only one worker's stream."""
        shard = copy.copy(self)
        shard.source, shard.bounds = self.source.part(np.arange(1)), np.array([0, 1])
        shard.evaluated = [np.arange(1)]
        if len(self._data) > 1:
            shard._data = [dataset if i == worker else None for i, dataset in enumerate(self._data)]
        return shard

    def to_device(self, device: torch.device) -> ShardedData:
        """Return a copy whose batches are on `device`."""
        moved = super().to_device(device)
        assert isinstance(moved, IterableShards)
        moved._device = device
        return moved

    def get_batch_size(self, worker: int, batch: int) -> int:
        """Return `batch`: a stream repeats, so every worker can fill a batch of any size."""
        return batch

    def sample_batch(
        self,
        worker: int,
        draw: int,
        batch: int,
        rng: np.random.Generator,
        buffer: BatchBuffer | None = None,
    ) -> Batch:
        """Return batch number `draw` of a worker's stream."""
        run = (int(draw.key) % 2**64,) if isinstance(draw, RunDraw) else ()
        cursors: list[_StreamCursor] = vars(self._local).setdefault(f"worker {worker}", [])
        usable = [each for each in cursors if each.run == run and each.next_draw <= draw]
        new = _StreamCursor(self._cycle(worker), run)
        cursor = max([*usable, new], key=lambda each: each.next_draw)
        # It is restored only after a successful read. A probe does not close those of a run.
        kept = [each for each in cursors if each is not cursor and (each.run == run or not run)]
        cursors[:] = kept[1 - _MAX_CURSORS :]
        while True:
            with seed_global_rngs(self._seed, worker, cursor.next_draw, *run):
                items = list(islice(cursor.items, batch))
                cursor.next_draw += 1
                if cursor.next_draw > draw:
                    collated = as_batch(collate_items(self._collate, items), self._arg_names)
                    break
        cursors.append(cursor)
        return Batch(*to_device(self._device, collated, upload))

    def iter_chunks(self, i: int, chunk_size: int) -> Iterator[Batch]:
        """Yield a worker's evaluation chunks, after checking that its stream is unchanged."""
        self._check_same(i, self._read_first(i, _N_RECHECKED))
        yield from super().iter_chunks(i, chunk_size)

    def _stream(self, worker: int) -> Iterator[Any]:
        """Return an iterator for one pass over a worker's items."""
        if len(self._data) > 1:
            return iter(self._data[worker])
        return islice(iter(self._data[0]), worker, None, self._n_workers)

    def _cycle(self, worker: int) -> Iterator[Any]:
        """Yield a worker's items, repeating indefinitely."""
        while True:
            n_items = 0
            for item in self._stream(worker):
                n_items += 1
                yield item
            if n_items == 0:
                raise AsgradError(
                    "TorchProblem: an iterable dataset must not change, got an empty pass."
                )

    def _read_first(self, worker: int, limit: int | None) -> list[Any]:
        """Return the first `limit` items of a worker's stream, or all if it is None."""
        with seed_global_rngs(self._seed, worker):
            items = _read(lambda: self._stream(worker), limit)
        if not items:
            raise AsgradError(f"TorchProblem: worker {worker} has no items; use fewer workers.")
        return items


def read_first_items(data: Any, limit: int | None) -> list[Any]:
    """Return the first `limit` items of an iterable dataset, or all if it is None."""
    with seed_global_rngs(0):
        return _read(lambda: iter(data), limit)


def _read(make_iterator: Callable[[], Iterator[Any]], limit: int | None) -> list[Any]:
    """Read up to `limit` items from a new iterator; on failure, report how many were read."""
    items: list[Any] = []
    try:
        items.extend(islice(make_iterator(), limit))
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: an iterable dataset cannot be read beyond its first {len(items)} "
            f"items: {describe_error(error)}; fix it, or reduce evaluation_rows."
        ) from error
    return items


def _check_restartable(data: Any) -> None:
    """Check that two concurrent iterators over a dataset yield the same items."""
    results: tuple[list[Any], list[Any]] = ([], [])
    try:
        both = iter(data), iter(data)
        for k in range(_N_PROBED):
            for items, result in zip(both, results, strict=True):
                with seed_global_rngs(k):
                    result.extend(islice(items, 1))
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: the iterable dataset cannot be read: {describe_error(error)}"
        ) from error
    first, second = ([part.tobytes() for part in iter_arrays(result)] for result in results)
    if first != second:
        raise AsgradError(
            "TorchProblem: every iter(data) must yield the same items so that runs can be "
            "replayed, got different ones from two concurrent iterators; make __iter__ start "
            "from the beginning and use only the global generators, which are seeded."
        )
