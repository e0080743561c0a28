# mypy: allow-untyped-defs
"""Fast creation of the NumPy generator that a Python problem gets for each gradient.

`np.random.default_rng` spends nine tenths of its time in `SeedSequence`, which costs as much as a
small gradient. The compiled hash here gives the same words, which NumPy keeps stable.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import numpy as np
from numba import types
from numpy.random.bit_generator import ISpawnableSeedSequence

from asgrad.kernels.decorators import compiled, inlined

_N_WORDS = 4  # of the entropy pool (32 bits each), and of the seed of PCG64 (64 bits each)
_MASK = 0xFFFFFFFF
_POOL_START, _POOL_FACTOR = 0x43B0D7E5, 0x931E8875
_OUTPUT_START, _OUTPUT_FACTOR = 0x8B51F9DD, 0x58F38DED
_MIX_LEFT, _MIX_RIGHT = 0xCA01F9DD, 0x4973F715


@inlined
def _hash(value, constant, factor):
    """Return the 32-bit hash of `value` and the next `constant`."""
    following = constant * factor & _MASK
    value = (value ^ constant) * following & _MASK
    return value ^ value >> 16, following


@compiled(types.void(types.int64, types.int64[::1]))
def _expand_seed(seed, words):
    """Write SeedSequence(seed).generate_state(4, uint64) to words[:4]. The rest is the pool."""
    pool = words[_N_WORDS:]
    constant = _POOL_START
    for i in range(_N_WORDS):
        entropy = seed >> 32 * i & _MASK if i < 2 else 0
        pool[i], constant = _hash(entropy, constant, _POOL_FACTOR)
    for source in range(_N_WORDS):
        for target in range(_N_WORDS):
            if source != target:
                hashed, constant = _hash(pool[source], constant, _POOL_FACTOR)
                mixed = _MIX_LEFT * pool[target] - _MIX_RIGHT * hashed & _MASK
                pool[target] = mixed ^ mixed >> 16
    constant = _OUTPUT_START
    for i in range(_N_WORDS):
        low, constant = _hash(pool[2 * i % _N_WORDS], constant, _OUTPUT_FACTOR)
        high, constant = _hash(pool[(2 * i + 1) % _N_WORDS], constant, _OUTPUT_FACTOR)
        words[i] = low | high << 32


class _LazySeedSequence(ISpawnableSeedSequence):
    """Seeds PCG64 as `SeedSequence(seed)` does, and creates that object for any other use.

    `words` may hold the result of `_expand_seed`. It is used once, so it may be a shared buffer.
    """

    def __init__(self, seed: int, words: np.ndarray | None = None):
        self._seed, self._words = seed, words

    @cached_property
    def _sequence(self) -> np.random.SeedSequence:
        return np.random.SeedSequence(self._seed)

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> np.ndarray:
        """Return `n_words` words of type `dtype` for seeding a bit generator."""
        if n_words != _N_WORDS or dtype is not np.uint64:
            return self._sequence.generate_state(n_words, dtype)
        if (words := self._words) is not None:
            self._words = None
            return words
        words = np.empty(2 * _N_WORDS, np.int64)
        _expand_seed(self._seed, words)
        return words[:_N_WORDS].view(np.uint64)

    def spawn(self, n_children: int) -> Any:
        """Return `n_children` independent seed sequences."""
        return self._sequence.spawn(n_children)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._sequence, name)


def make_job_generator(stream: int) -> np.random.Generator:
    """Return a generator that gives the same numbers as `kernels.random.generator(stream)`."""
    seed: Any = _LazySeedSequence(stream & (2**63 - 1))
    return np.random.Generator(np.random.PCG64(seed))
