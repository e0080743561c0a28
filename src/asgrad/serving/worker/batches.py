"""A loop's batches: their size, their digest, and dividing a stream of them between workers."""

from __future__ import annotations

import gc
import hashlib
import logging
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torch.utils.hooks import RemovableHandle

from asgrad.serving.worker.reseeding import find_loaders

_LOG = logging.getLogger("asgrad")


def find_batch_size(inputs: Any) -> int:
    """Return the batch size: the first dimension of the first tensor in `inputs`, or 0."""
    # torch.compile traces this function, and older versions cannot trace generators or unions.
    if isinstance(inputs, (list, tuple)):
        items = list(inputs)
    elif isinstance(inputs, (dict, Mapping)):
        items = list(inputs.values())
    else:
        return inputs.shape[0] if getattr(inputs, "ndim", 0) else 0
    for item in items:
        size = find_batch_size(item)
        if size != 0:
            return size
    return 0


class CompiledSamples:
    """Counts the samples of forward passes that run inside `torch.compile`.

    Compiled code cannot add to a Python number, because each value would compile it again. So it
    only stores the size of its batch, which is counted in the backward pass or at the step.

    Parameters
    ----------
    model : torch.nn.Module
        The worker's model.
    add_samples : callable
        Receives the size of each batch.
    """

    def __init__(self, model: torch.nn.Module, add_samples: Callable[[int], None]):
        self._model = model
        self._add_samples = add_samples
        self._size = 0
        self._is_compiled = False
        self._handles: list[RemovableHandle] = []

    def observe(self, batch: object) -> None:
        """Store the size of `batch`. This runs in compiled code."""
        self._size = find_batch_size(batch)
        self._is_compiled = True

    def end_step(self) -> None:
        """Count the last batch, and from now on each batch whose gradients are accumulated."""
        self._count()
        if self._is_compiled and not self._handles:
            trainable = [p for p in self._model.parameters() if p.requires_grad]
            for parameter in trainable[:1] + trainable[-1:]:  # one of them may be unused
                self._handles.append(parameter.register_post_accumulate_grad_hook(self._count))

    def close(self) -> None:
        """Stop observing backward passes."""
        while self._handles:
            self._handles.pop().remove()

    def _count(self, *_: object) -> None:
        if self._size:
            self._add_samples(self._size)
            self._size = 0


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
