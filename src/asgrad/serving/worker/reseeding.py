"""Seeds that differ between workers, so that copies of a seeded script draw different batches.

Under the trainers' callbacks, a sampler with a `seed` or `initial_seed`, on the instance or its
class, gets another seed unless it divides the data between workers. A sampler divides the data if a
count such as `num_replicas`, `world_size` or `n_workers` exceeds the worker's number of processes,
or if it has a `rank` and no such count. For a user's own class, the worker logs the change.
"""

from __future__ import annotations

import gc
import inspect
import logging
import random
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch.utils import data
from torch.utils.data.dataloader import _BaseDataLoaderIter

_LOG = logging.getLogger("asgrad")
_RANDOM_SAMPLERS = data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler
_SHARD_COUNT = re.compile(r"_?((n|num)_?(replicas|shards|workers|processes)|world(_size)?|dp_size)")
_KNOWN_LIBRARIES = "torch.", "accelerate.", "transformers.", "sentence_transformers."
_SPLIT_GENERATORS: dict[int, torch.Generator] = {}
"""The stream that `random_split` continues, by the new seed of each open worker."""


def reseed_torch(*key: int) -> None:
    """Reseed PyTorch's global generators from their seed and `key`."""
    torch.manual_seed(derive_seed(torch.initial_seed(), *key))


def reseed_numpy_and_python(*key: int) -> None:
    """Reseed the global generators of NumPy and Python from their states and `key`."""
    np.random.seed(derive_seed(np.random.randint(2**31), *key))  # noqa: NPY002
    random.seed(derive_seed(random.getrandbits(64), *key))


def reseed_loaders(key: int) -> None:
    """Make the shuffling data loaders of this process draw a new order that depends on `key`.

    This reaches loaders with their own generator, and iterators that have drawn their order.
    """
    loaders = [(loader, iterators, *_find_sampler(loader)) for loader, iterators in find_loaders()]
    # A loader that Accelerate has divided shares its sampler with the original one.
    divided = {id(sampler) for *_, sampler, n_processes in loaders if n_processes > 1}
    for loader, iterators, sampler, _ in loaders:
        if not isinstance(sampler, _RANDOM_SAMPLERS) or id(sampler) in divided:
            continue
        if _is_seedable(sampler):
            _replace_seed(sampler, "initial_seed", key)
        for owner in (sampler, loader):
            # It is replaced, because the user may use it for a split too.
            if (old := getattr(owner, "generator", None)) is not None:
                seed = derive_seed(old.initial_seed(), key)
                owner.generator = torch.Generator(old.device).manual_seed(seed)
        restart_iterators(loader, iterators)


def reseed_distributed_samplers(key: int, n_ranks: int) -> None:
    """Make the samplers that divide data between `n_ranks` processes shuffle it by `key`.

    A sampler with more replicas divides the data between workers, which must agree on its order.
    """
    reseeded = set()
    for loader, iterators in find_loaders():
        if (source := _find_shared_source(loader, n_ranks)) is None:
            continue
        if id(source) not in reseeded:  # only some ranks may have a second loader for it
            reseeded.add(id(source))
            if isinstance(source, torch.Generator):
                # It is not replaced, because Accelerate keeps this object equal on all ranks.
                source.manual_seed(derive_seed(source.initial_seed(), key))
            elif _is_seedable(source):
                _replace_seed(source, "initial_seed", key)
            else:
                source.seed = derive_seed(abs(source.seed), key)
        restart_iterators(loader, iterators)


def _find_shared_source(loader: data.DataLoader, n_ranks: int) -> Any:
    """Return the sampler or generator whose seed orders the data of `n_ranks` ranks, or None."""
    sampler, n_processes = _find_sampler(loader)
    if isinstance(sampler, data.DistributedSampler):
        is_shared = getattr(sampler, "shuffle", False) and sampler.num_replicas == n_ranks
        return sampler if is_shared else None
    if not (1 < n_processes == n_ranks and isinstance(sampler, _RANDOM_SAMPLERS)):
        return None
    return sampler if _is_seedable(sampler) else getattr(sampler, "generator", None)


def _find_sampler(loader: data.DataLoader) -> tuple[Any, int]:
    """Return the sampler of `loader`, and the number of processes for which Accelerate cuts it."""
    batches = loader.batch_sampler
    if isinstance(loader.sampler, data.BatchSampler):
        batches = loader.sampler
    n_processes = 1
    while type(batches).__name__ in ("BatchSamplerShard", "SkipBatchSampler"):
        n_processes *= getattr(batches, "num_processes", 1)
        batches = getattr(batches, "batch_sampler", None)
    return getattr(batches, "sampler", loader.sampler), n_processes


def _is_seedable(sampler: object) -> bool:
    """Return True for Accelerate's sampler, which seeds its generator again in every epoch."""
    return any(kind.__name__ == "SeedableRandomSampler" for kind in type(sampler).__mro__)


def _replace_seed(sampler: object, name: str, key: int) -> bool:
    """Mix `key` into the attribute `name` of `sampler`; return False if that is no integer.

    A class attribute is overridden on the instance. A property may belong to another object.
    """
    seed = inspect.getattr_static(sampler, name, None)
    if inspect.ismemberdescriptor(seed):  # a slot
        seed = getattr(sampler, name, None)
    if isinstance(seed, Integral):
        with suppress(AttributeError):  # the instance takes no new attributes
            object.__setattr__(sampler, name, derive_seed(abs(int(seed)), key))
            return True
    return False


def reseed_own_seeds(loader: object, key: int, n_ranks: int) -> None:
    """Make the samplers of a trainer's `loader` that keep a seed of their own shuffle by `key`.

    That seed is the same in every copy of a script. A sampler that divides the data between more
    than the worker's `n_ranks` processes keeps it, because the workers must agree on its order.
    """
    samplers = {id(sampler): sampler for sampler in _iter_samplers(loader, n_ranks)}
    has_changed = False
    for sampler in samplers.values():
        if n_ranks > 1 and isinstance(sampler, data.DistributedSampler):  # it has been reseeded
            continue
        for name in ("initial_seed", "seed"):
            if _replace_seed(sampler, name, key):
                has_changed = True
                _report_new_seed(type(sampler), name)
    for candidate, iterators in find_loaders() if has_changed else ():
        if candidate is loader:  # Lightning has begun its first epoch
            restart_iterators(candidate, iterators)


def _report_new_seed(kind: type, name: str) -> None:
    if not kind.__module__.startswith(_KNOWN_LIBRARIES):  # it may shard without showing it
        _LOG.warning(
            "JoinCallback: each worker gets another %s.%s, so that their batches differ. If this "
            "sampler divides the data between workers, pass reseed=False.",
            kind.__name__,
            name,
        )


def _iter_samplers(owner: object, n_ranks: int) -> Iterator[object]:
    """Yield the samplers within a loader or sampler, except for those that shard by worker."""
    inner = getattr(owner, "batch_sampler", None)
    if inner is None:
        inner = getattr(owner, "sampler", None)
    for sampler in getattr(owner, "batch_samplers", [inner]):
        if sampler is not None and not _shards_by_worker(sampler, n_ranks):
            yield sampler
            yield from _iter_samplers(sampler, n_ranks)


def _shards_by_worker(sampler: object, n_ranks: int) -> bool:
    values = [getattr(sampler, name, None) for name in dir(sampler) if _SHARD_COUNT.fullmatch(name)]
    counts = [value for value in values if isinstance(value, int)]
    return max(counts) > n_ranks if counts else hasattr(sampler, "rank")


def restart_iterators(loader: data.DataLoader, iterators: list[_BaseDataLoaderIter]) -> None:
    """Make the `iterators` of `loader` draw their order again."""
    for iterator in iterators:
        if not getattr(iterator, "_shutdown", False):
            n_yielded = iterator._num_yielded
            iterator._reset(loader)
            for _ in range(n_yielded):  # the epoch keeps its length
                next(iterator._sampler_iter, None)


@contextmanager
def reseed_except_splits(key: int) -> Iterator[None]:
    """Reseed PyTorch, but let `random_split` continue the previous stream.

    A seeded split must be equal on all workers, or one would train on another's validation data.
    If the user sets a seed in the meantime, `random_split` follows it.
    """
    previous = torch.Generator().set_state(torch.get_rng_state())
    reseed_torch(key)
    seed = torch.initial_seed()
    _SPLIT_GENERATORS[seed] = previous
    # Scripts import `random_split` by name, so only the function that it calls can be replaced.
    vars(data.dataset)["randperm"] = _permute
    try:
        yield
    finally:
        _SPLIT_GENERATORS.pop(seed, None)
        if not _SPLIT_GENERATORS:
            vars(data.dataset)["randperm"] = torch.randperm


def _permute(n: int, *, generator: torch.Generator | None) -> torch.Tensor:
    if generator in (None, torch.default_generator):
        generator = _SPLIT_GENERATORS.get(torch.initial_seed(), generator)
    return torch.randperm(n, generator=generator)


def find_loaders() -> list[tuple[data.DataLoader, list[_BaseDataLoaderIter]]]:
    """Return the data loaders of this process, each with its iterators; `join` is given neither."""
    kinds: list[type] = [data.DataLoader, _BaseDataLoaderIter]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # A list of all objects would hold the tuples that other threads are building, which fails them.
    objects = [item for item in gc.get_referrers(*kinds) if type(item) in kinds]
    iterators = [
        item
        for item in objects
        # Its constructor may have raised, or still be running in another thread.
        if isinstance(item, _BaseDataLoaderIter) and hasattr(item, "_num_yielded")
    ]
    loaders = []
    for loader in objects:
        # The wrappers of Accelerate have no attributes of their own; their loaders are found too.
        if isinstance(loader, data.DataLoader) and "sampler" in vars(loader):
            with suppress(AttributeError):  # an object whose constructor raised
                sampler = loader._index_sampler
                loaders.append((loader, [it for it in iterators if it._index_sampler is sampler]))
    return loaders


def derive_seed(*entropy: int) -> int:
    """Return a seed that depends on all of the non-negative integers `entropy`."""
    return int(np.random.SeedSequence(entropy).generate_state(1)[0])
