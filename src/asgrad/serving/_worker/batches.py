"""A loop's batches: their size, their digest, and dividing a stream of them between workers."""

from __future__ import annotations

import gc
import hashlib
import logging
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from asgrad.serving._worker.reseeding import find_loaders

_LOG = logging.getLogger("asgrad")


def find_batch_size(inputs: object) -> int:
    """Return the batch size: the first dimension of the first tensor in `inputs`, or 0."""
    sizes = (leaf.shape[0] for leaf in _iter_leaves(inputs) if getattr(leaf, "ndim", 0))
    return next(filter(None, sizes), 0)


def _digest_tensors(inputs: object) -> str:
    """Return a digest of the dense tensors in `inputs`, or "" if there are none."""
    digest, is_empty = hashlib.sha256(), True
    for leaf in _iter_leaves(inputs):
        if torch.is_tensor(leaf) and leaf.layout == torch.strided and not leaf.is_nested:
            try:
                digest.update(
                    leaf.detach().reshape(-1).contiguous().view(torch.uint8).cpu().numpy()
                )
            except RuntimeError:  # a tensor without storage, as under torch.vmap
                continue
            is_empty = False
    return "" if is_empty else digest.hexdigest()


def _iter_leaves(inputs: object) -> Iterator[Any]:
    """Yield the values in nested mappings, lists and tuples."""
    if isinstance(inputs, Mapping | list | tuple):
        for item in inputs.values() if isinstance(inputs, Mapping) else inputs:
            yield from _iter_leaves(item)
    else:
        yield inputs


class DataMonitor:
    """Identifies a worker's data by an early batch, and reacts if other workers have the same.

    Parameters
    ----------
    may_divide : bool
        Whether a stream that other workers read too may be divided between them.
    """

    def __init__(self, may_divide: bool):
        self._may_divide = may_divide
        self._shard = _StreamShard()
        self._digest = ""
        self._is_sent = False
        self._has_warned = False

    @property
    def has_digest(self) -> bool:
        """Whether a batch with tensors has been observed."""
        return bool(self._digest)

    @property
    def digest(self) -> str:
        """The digest of the first batch with tensors, or "" if there was none."""
        return self._digest

    @property
    def shard(self) -> tuple[int, int]:
        """This worker's position among the workers with the same data, and their number."""
        return self._shard.index, self._shard.count

    def observe(self, batch: object) -> None:
        """Record the digest of `batch`, if it is the first with tensors."""
        self._digest = self._digest or _digest_tensors(batch)

    def take_digest(self) -> str:
        """Return the digest once per connection to the server, and otherwise ""."""
        digest = "" if self._is_sent else self._digest
        self._is_sent = bool(self._digest)
        return digest

    def reset(self) -> None:
        """Prepare for a new connection to the server."""
        self._is_sent = False
        self._shard.index = 0
        self._shard.count = 1

    def divide(self, position: int, n_present: int, *, quietly: bool = False) -> None:
        """Handle `messages.SameData`: divide the stream if there is one, and warn once."""
        self._shard.index = position
        self._shard.count = n_present
        if self._has_warned:
            return
        self._has_warned = True
        if self._may_divide and self._shard.attach():
            action = "The workers that read this stream now divide its batches between them."
        else:
            action = "Give each its own data, or seed your generator with worker.index."
        if not quietly:
            _LOG.warning("join: another worker began with the same batch as this one. %s", action)

    def close(self) -> None:
        """Stop dividing the stream."""
        self._shard.detach()


class _StreamShard:
    """Restricts the loader of a streaming data set to every `count`-th batch, from `index` on.

    A stream cannot be reshuffled, so workers that all read the same one divide it, as under DDP.
    """

    def __init__(self) -> None:
        self.index = 0
        self.count = 1
        self._loader: DataLoader | None = None

    def attach(self) -> bool:
        """Apply the shard to the stream that is being read; return False unless there is one."""
        gc.collect()  # abandoned iterators
        streams = [
            (loader, iterators)
            for loader, iterators in find_loaders()
            if isinstance(loader.dataset, IterableDataset)
            and any(iterator._num_yielded for iterator in iterators)
        ]
        if len(streams) != 1:
            return False
        self._loader, iterators = streams[0]
        for iterator in iterators:
            self._restrict(iterator)
        make_iterator = self._loader._get_iterator
        self._loader._get_iterator = lambda: self._restrict(make_iterator())
        return True

    def detach(self) -> None:
        """Let the loader yield all batches again."""
        self.index = 0
        self.count = 1
        if self._loader is not None:
            del self._loader._get_iterator
            self._loader = None

    def _restrict(self, iterator: _BaseDataLoaderIter) -> _BaseDataLoaderIter:
        """Make a loader's iterator skip the batches of other shards, and return it."""
        # A reference cycle would keep an abandoned iterator's processes alive.
        proxy: _BaseDataLoaderIter = weakref.proxy(iterator)
        read = type(iterator)._next_data

        def read_own_batch() -> object:
            while proxy._num_yielded % self.count != self.index:
                read(proxy)
                proxy._num_yielded += 1
            return read(proxy)

        iterator._next_data = read_own_batch
        return iterator
