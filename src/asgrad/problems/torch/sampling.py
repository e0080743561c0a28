"""The rows of a stochastic gradient, as a NumPy generator draws them, without making one.

To seed a generator, and to draw a few numbers, takes a quarter of the time of a small network's
gradient, nearly all of it outside the arithmetic. That is NumPy's own: SeedSequence, PCG64 (O'Neill
2014), numbers below a bound by Lemire's multiplication (arXiv 1805.10941), and a choice by Floyd's
algorithm (Bentley, Floyd, CACM 1987), shuffled.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np
from numba import types

from asgrad.kernels import compiled, entry_point, inlined

_LARGE, _SHARE = 10_000, 50  # of more rows NumPy draws more than a 50th in another way
_WORD, _HALF = np.uint64(0xFFFFFFFF), np.uint64(32)
_POOL = np.uint64(0x43B0D7E5), np.uint64(0x931E8875)  # SeedSequence's constant, and its factor
_DRAWN = np.uint64(0x8B51F9DD), np.uint64(0x58F38DED)  # likewise, for what is drawn from the pool
_FACTOR = np.uint64(0x2360ED051FC65DA4), np.uint64(0x4385DF649FCCF645)  # of PCG64, high and low
_HIGH, _LOW, _STEP_HIGH, _STEP_LOW, _SPARE, _HAS_SPARE = range(4, 10)
_N_STATE = 10  # the first four are SeedSequence's


class BatchSampler(NamedTuple):
    """A generator that is asked for one choice: it is that of `numpy.random.default_rng(seed)`."""

    seed: int
    """0 <= seed < 2⁶³."""

    def choice(self, size: int, count: int, replace: bool = False) -> np.ndarray:
        """Return `count` different numbers of 0, ..., size − 1, int64."""
        if replace or (size > _LARGE and count > size // _SHARE):
            return np.random.default_rng(self.seed).choice(size, count, replace=replace)
        room = np.zeros(count + _N_STATE + (1 << int(1.2 * count).bit_length()), np.int64)
        _chooser()(self.seed, size, count, room)
        return room[:count]


_CHOOSE = types.void(types.int64, types.int64, types.int64, types.int64[::1])


@compiled(_CHOOSE)
def _choose(seed, size, count, room):
    """Write so many different numbers below `size` at the beginning of `room`, which is zeros.

    Behind them stand the generator's state and a hash table of them, −1 where there is none; its
    length is a power of 2.
    """
    found, taken = room[:count], room[count + _N_STATE :]
    state = room[count : count + _N_STATE].view(np.uint64)
    taken[:] = -1
    _begin(np.uint64(seed), state)
    first = size - found.size
    for j in range(first, size):
        number = _up_to(j, state)
        if not _take(number, taken):
            number = j  # nobody can have had it
            _take(number, taken)
        found[j - first] = number
    for i in range(found.size - 1, 0, -1):
        j = _up_to(i, state)
        found[i], found[j] = found[j], found[i]


@cache
def _chooser() -> Callable[..., None]:
    """Return the entry point of `_choose`, compiled or loaded when it is first asked for."""
    return entry_point(_choose, _CHOOSE)


@inlined
def _take(number, taken):
    """Note a number; say whether it was free."""
    last = taken.size - 1
    place = number & last
    while taken[place] != -1 and taken[place] != number:
        place = (place + 1) & last
    free = taken[place] == -1
    taken[place] = number
    return free


@inlined
def _begin(seed, state):
    """Seed a generator."""
    constant = _POOL[0]
    for i in range(4):
        state[i], constant = _hashed(seed & _WORD, constant, _POOL[1])
        seed >>= _HALF
    for source in range(4):
        for i in range(4):
            if i != source:
                word, constant = _hashed(state[source], constant, _POOL[1])
                mixed = state[i] * np.uint64(0xCA01F9DD) - word * np.uint64(0x4973F715) & _WORD
                state[i] = mixed ^ (mixed >> np.uint64(16))
    constant = _DRAWN[0]
    for i in range(4):
        low, constant = _hashed(state[2 * i % 4], constant, _DRAWN[1])
        high, constant = _hashed(state[2 * i % 4 + 1], constant, _DRAWN[1])
        state[_HIGH + i] = low | (high << _HALF)
    start_high, start_low = state[_HIGH], state[_LOW]
    one = np.uint64(1)
    state[_STEP_HIGH] = (state[_STEP_HIGH] << one) | (state[_STEP_LOW] >> np.uint64(63))
    state[_STEP_LOW] = (state[_STEP_LOW] << one) | one
    state[_HIGH], state[_LOW] = _sum(state[_STEP_HIGH], state[_STEP_LOW], start_high, start_low)
    _advance(state)


@inlined
def _hashed(word, constant, factor):
    """Return SeedSequence's hash of 32 bits, and the constant of the next one."""
    following = constant * factor & _WORD
    word = (word ^ constant) * following & _WORD
    return word ^ (word >> np.uint64(16)), following


@inlined
def _sum(high, low, other_high, other_low):
    """Return the sum of two integers of 128 bits."""
    total = low + other_low
    return high + other_high + np.uint64(total < low), total


@inlined
def _advance(state):
    """state ← factor · state + step, of 128 bits."""
    high, low = state[_HIGH], state[_LOW]
    a, b = low >> _HALF, low & _WORD
    c, d = _FACTOR[1] >> _HALF, _FACTOR[1] & _WORD
    middle = a * d + (b * d >> _HALF)
    carried = a * c + (middle >> _HALF) + ((b * c + (middle & _WORD)) >> _HALF)
    state[_HIGH], state[_LOW] = _sum(
        carried + high * _FACTOR[1] + low * _FACTOR[0], low * _FACTOR[1],
        state[_STEP_HIGH], state[_STEP_LOW],
    )  # fmt: skip


@inlined
def _word(state):
    """Return 32 random bits: PCG64 makes 64 at a time, of which the higher ones wait."""
    if state[_HAS_SPARE] != 0:
        state[_HAS_SPARE] = 0
        return state[_SPARE]
    _advance(state)
    mixed, turn = state[_HIGH] ^ state[_LOW], state[_HIGH] >> np.uint64(58)
    bits = (mixed >> turn) | (mixed << (np.uint64(64) - turn & np.uint64(63)))
    state[_SPARE], state[_HAS_SPARE] = bits >> _HALF, 1
    return bits & _WORD


@inlined
def _up_to(last, state):
    """Return a uniform integer in [0, last], last < 2³² − 1."""
    if last == 0:
        return np.int64(0)
    n = np.uint64(last) + np.uint64(1)
    product = _word(state) * n
    if product & _WORD < n:
        least = (_WORD - np.uint64(last)) % n
        while product & _WORD < least:
            product = _word(state) * n
    return np.int64(product >> _HALF)
