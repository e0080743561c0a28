"""Small whole numbers in as few bits as they need."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline, inlined

PACK_SIZE = 1024
"""How many numbers are coded together: they stay in the nearest cache."""
_WORD = 32


@inlined
def n_words(count, bits):
    """Return how many words of 32 bits hold so many numbers, which are packed `PACK_SIZE` at once."""
    return ((count + _WORD - 1) // _WORD) * bits


def n_packed(count, bits):
    """Return how many words any count of numbers takes, `PACK_SIZE` after `PACK_SIZE`."""
    return count // PACK_SIZE * n_words(PACK_SIZE, bits) + n_words(count % PACK_SIZE, bits)


@noinline
def pack_levels(levels, count, bits, words):
    """Write `count` <= `PACK_SIZE` numbers of `bits` bits into `words`, both int32.

    Numbers m apart, m = ⌈count/32⌉, share words, so that vectors of neighbours are shifted alike;
    `levels` has room for 32 m of them.
    """
    m = (count + _WORD - 1) // _WORD
    for i in range(count, _WORD * m):
        levels[i] = 0
    for i in range(bits * m):
        words[i] = 0
    for k in range(_WORD):
        some, word, shift = levels[k * m :], (k * bits) // _WORD * m, (k * bits) % _WORD
        first, second = words[word:], words[word + m :]
        for j in range(m):
            first[j] |= np.int32(some[j] << shift)
        if shift + bits > _WORD:
            for j in range(m):
                second[j] |= np.int32(some[j] >> (_WORD - shift))


@noinline
def unpack_levels(words, count, bits, levels):
    """Write the numbers that `words` hold back into `levels`."""
    m, mask = (count + _WORD - 1) // _WORD, (np.int64(1) << bits) - 1
    for k in range(_WORD):
        some, word, shift = levels[k * m :], (k * bits) // _WORD * m, (k * bits) % _WORD
        first, second = words[word:], words[word + m :]
        if shift + bits > _WORD:
            for j in range(m):
                low = np.int64(np.uint32(first[j])) >> shift
                high = np.int64(np.uint32(second[j])) << (_WORD - shift)
                some[j] = np.int32((low | high) & mask)
        else:
            for j in range(m):
                some[j] = np.int32((np.int64(np.uint32(first[j])) >> shift) & mask)


@noinline
def pack_all(numbers, bits, levels, words):
    """Pack any count of numbers; `levels` is working space for `PACK_SIZE`."""
    word = 0
    for here in range(0, numbers.size, PACK_SIZE):
        some = numbers[here : here + PACK_SIZE]
        for i in range(some.size):
            levels[i] = some[i]
        pack_levels(levels, some.size, bits, words[word:])
        word += n_words(some.size, bits)


@noinline
def unpack_all(words, bits, levels, numbers):
    """Bring them back."""
    word = 0
    for here in range(0, numbers.size, PACK_SIZE):
        some = numbers[here : here + PACK_SIZE]
        unpack_levels(words[word:], some.size, bits, levels)
        word += n_words(some.size, bits)
        for i in range(some.size):
            some[i] = levels[i]
