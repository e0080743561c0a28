"""One shuffled order of the data for all trainers of a run, so that an epoch covers the data.

The order is cut into one part per worker. A worker reads its own part, and then the others from
their ends, which their own workers reach last. Its epoch is still a permutation of its data, so
nothing is lost if workers have different shards, or if some never come.

The order comes from the first trainer's seed. The number of parts is the largest of ASGRAD_WORKERS,
the server's `workers` and the number of indices in use so far.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, cycle, islice
from typing import Any

import numpy as np
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler

from asgrad.serving.worker.reseeding import find_loaders, restart_iterators

GetPart = Callable[[], tuple[int, int]]


class SharedOrderSampler:
    """Replaces a sampler that shuffles uniformly.

    Parameters
    ----------
    original : RandomSampler or DistributedSampler
        Gives the size of the data, and its division between the processes of this worker.
    seed : int >= 0
        The same on all workers.
    epoch : int
        The trainer's current epoch.
    get_part : callable
        Returns the worker's index and the number of workers. Both may change during an epoch.
    """

    def __init__(self, original: Any, seed: int, epoch: int, get_part: GetPart):
        self._original = original
        self._seed = seed
        self._epoch = epoch
        self._get_part = get_part

    def set_epoch(self, epoch: int) -> None:
        """Select the order of the next pass."""
        self._epoch = epoch

    def __len__(self) -> int:
        """Return the number of samples of this process."""
        return len(self._original)

    def __iter__(self) -> Iterator[int]:
        """Yield the indices of one epoch."""
        original = self._original
        epoch = self._epoch
        if isinstance(original, DistributedSampler):
            indices = self._iter_indices(len(original.dataset))
            head = list(islice(indices, original.num_replicas))
            padded = chain(head, indices, cycle(head))
            # All ranks must have read equally far when the number of workers changes.
            for _ in range(len(original)):
                yield list(islice(padded, original.num_replicas))[original.rank]
        else:
            yield from self._iter_indices(len(original))
        self._epoch = epoch + 1

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and save as the original sampler."""
        return copy.copy, (self._original,)

    def _iter_indices(self, size: int) -> Iterator[int]:
        order = np.random.default_rng([self._seed, self._epoch]).permutation(size)
        is_read = np.zeros(size, bool)
        while not is_read.all():
            part = self._get_part()
            for position in _iter_positions(size, *part):
                if not is_read[position]:
                    is_read[position] = True
                    yield int(order[position])
                    if self._get_part() != part:
                        break


@contextmanager
def share_order(
    loader: object, n_processes: int, seed: int, epoch: int, get_part: GetPart
) -> Iterator[None]:
    """Give `loader` a `SharedOrderSampler` inside the context, if it shuffles uniformly."""
    batches: Any = loader
    while hasattr(batches, "batch_sampler"):  # Accelerate wraps it for several processes
        batches = batches.batch_sampler
    is_plain = getattr(type(batches), "__iter__", None) is BatchSampler.__iter__
    if not is_plain or not _is_uniform(batches.sampler, n_processes):
        yield
        return
    original = batches.sampler
    batches.sampler = SharedOrderSampler(original, seed, epoch, get_part)
    try:
        for candidate, iterators in find_loaders():
            if candidate is loader:  # Lightning has begun its first epoch
                restart_iterators(candidate, iterators)
        yield
    finally:
        batches.sampler = original


def _is_uniform(sampler: Any, n_processes: int) -> bool:
    """Return True if a worker's epoch is a plain shuffle. A user's subclass may do anything."""
    if type(sampler) is DistributedSampler:
        return bool(sampler.shuffle and sampler.num_replicas == n_processes)
    if type(sampler) is RandomSampler or type(sampler).__name__ == "SeedableRandomSampler":
        return not sampler.replacement and len(sampler) == len(sampler.data_source)
    return False


def _iter_positions(size: int, index: int, n_workers: int) -> Iterator[int]:
    """Yield the positions of a worker's own part, and then those of the others in reverse."""
    start = size * index // n_workers
    end = size * (index + 1) // n_workers
    return chain(range(start, end), reversed(range(start)), reversed(range(end, size)))
