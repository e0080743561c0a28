# mypy: allow-untyped-defs
"""Bit packing of small non-negative integers into 32-bit words."""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline

PACK_SIZE = 1024
"""Number of values packed at a time, chosen so that they fit in the L1 cache."""
_WORD = 32


@inlined
def n_words(count, bits):
    """Return the 32-bit words needed for `count` <= `PACK_SIZE` values of `bits` bits each."""
    return ((count + _WORD - 1) // _WORD) * bits


def n_packed(count: int, bits: int) -> int:
    """Return the 32-bit words needed for any `count` of values of `bits` bits each."""
    return count // PACK_SIZE * n_words(PACK_SIZE, bits) + n_words(count % PACK_SIZE, bits)


@noinline
def pack_levels(levels, count, bits, words):
    """Pack `count` <= `PACK_SIZE` values of `bits` bits from `levels` into `words` (both int32).

    Values that are m = ⌈count/32⌉ apart share a word, so adjacent values have the same shift and
    the loop vectorizes. `levels` must have space for 32 m values.
    """
    m = (count + _WORD - 1) // _WORD
    for i in range(count, _WORD * m):
        levels[i] = 0
    for i in range(bits * m):
        words[i] = 0
    for k in range(_WORD):
        group, word, shift = levels[k * m :], (k * bits) // _WORD * m, (k * bits) % _WORD
        first, second = words[word:], words[word + m :]
        for j in range(m):
            first[j] |= np.int32(group[j] << shift)
        if shift + bits > _WORD:
            for j in range(m):
                second[j] |= np.int32(group[j] >> (_WORD - shift))


@noinline
def unpack_levels(words, count, bits, levels):
    """Unpack `count` values of `bits` bits from `words` into `levels`; inverts `pack_levels`."""
    m, mask = (count + _WORD - 1) // _WORD, (np.int64(1) << bits) - 1
    for k in range(_WORD):
        group, word, shift = levels[k * m :], (k * bits) // _WORD * m, (k * bits) % _WORD
        first, second = words[word:], words[word + m :]
        if shift + bits > _WORD:
            for j in range(m):
                low = np.int64(np.uint32(first[j])) >> shift
                high = np.int64(np.uint32(second[j])) << (_WORD - shift)
                group[j] = np.int32((low | high) & mask)
        else:
            for j in range(m):
                group[j] = np.int32((np.int64(np.uint32(first[j])) >> shift) & mask)


@noinline
def pack_all(values, bits, levels, words):
    """Pack all `values` into `words`, `bits` bits each; `levels` is scratch of `PACK_SIZE`."""
    word = 0
    for start in range(0, values.size, PACK_SIZE):
        chunk = values[start : start + PACK_SIZE]
        for i in range(chunk.size):
            levels[i] = chunk[i]
        pack_levels(levels, chunk.size, bits, words[word:])
        word += n_words(chunk.size, bits)


@noinline
def unpack_all(words, bits, levels, values):
    """Unpack integers of `bits` bits each from `words` into `values`; inverts `pack_all`."""
    word = 0
    for start in range(0, values.size, PACK_SIZE):
        chunk = values[start : start + PACK_SIZE]
        unpack_levels(words[word:], chunk.size, bits, levels)
        word += n_words(chunk.size, bits)
        for i in range(chunk.size):
            chunk[i] = levels[i]
