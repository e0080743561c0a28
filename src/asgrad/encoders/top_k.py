"""TopK: the largest coordinates of every gradient."""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.encoders.codec import scatter_lane, gather_lane
from asgrad.encoders.sparse import Sparse, n_kept
from asgrad.kernels import noinline, inlined
from asgrad.kernels.selection import N_BINS, MAGNITUDE_MASK, threshold
from asgrad.kernels.vectors import first_marked

_SAMPLE = 4096
_BLOCK = 2048  # numbers whose flags stay in the nearest cache
_FIRST_IS_LOW = sys.byteorder == "little"


@noinline
def _guess(values, k, bits, bins):
    """Return what is hardly ever above the k-th largest, so that few numbers need a second look."""
    n = values.size
    share = k * _SAMPLE // n
    wanted = share + 4 * int(math.sqrt(share)) + 8
    if n <= _SAMPLE or wanted >= _SAMPLE:
        return -1.0
    for i in range(_SAMPLE):
        bits[i] = np.float64(values[i * (n // _SAMPLE)]).view(np.int64)
    least, _ = threshold(bits, _SAMPLE, wanted, bins)
    return np.int64(least).view(np.float64)


@noinline
def _gather(values, low, found, bits, flags):
    """Write where |value| > low, or NaN, into `found`, rising, and its bits into `bits`.

    Return how many there are. Block by block: first a byte a number, in vectors; then eight at a
    time, most of them all zero.
    """
    words, count = flags.view(np.int64), 0
    for first in range(0, values.size, _BLOCK):
        block, begin = values[first : first + _BLOCK], count
        words[(block.size - 1) // 8] = 0
        for i in range(block.size):
            flags[i] = not abs(block[i]) <= low
        for word in range((block.size + 7) // 8):
            marks = words[word]
            while marks != 0:
                place = first_marked(marks)
                found[count] = first + 8 * word + place
                count += 1
                marks ^= np.int64(1) << 8 * (place if _FIRST_IS_LOW else 7 - place)
        for i in range(begin, count):
            bits[i] = np.float64(values[found[i]]).view(np.int64)
    return count


@noinline
def _select(found, bits, count, least, ties):
    """Keep those of `count` numbers that are above `least`, and the first `ties` that are it."""
    n_kept = 0
    for i in range(count):
        size = bits[i] & MAGNITUDE_MASK
        found[n_kept], bits[n_kept] = found[i], bits[i]
        n_kept += size > least or (size == least and ties > 0)
        ties -= size == least
    return n_kept


@noinline
def _keep_of_lane(values, k, found, bits, bins, flags):
    """Set all but the k largest of a lane to zero; return how many stay; where, is in `found`."""
    low = _guess(values, k, bits, bins)
    count = _gather(values, values.dtype.type(low), found, bits, flags)
    if count < k and low > 0:  # many are as large as the guess; of zeros any will do
        count = _gather(values, values.dtype.type(0.999 * low), found, bits, flags)
        if count < k:
            count = _gather(values, values.dtype.type(-1), found, bits, flags)
    if count > k:
        least, ties = threshold(bits, count, k, bins)
        count = _select(found, bits, count, least, ties)
    for i in range(values.size):
        values[i] = 0
    for i in range(count):
        values[found[i]] = np.int64(bits[i]).view(np.float64)
    return count


@inlined
def _keep_largest(parameters, g, worker, draw, key, memory, scratch):
    """Lane by lane."""
    dim, lanes = g.shape
    k = n_kept(parameters, dim)
    scratch[0] = -1  # several lanes have several lists
    if k == dim:
        return
    found, bits = scratch[1 : dim + 1], scratch[dim + 1 : 2 * dim + 1]
    bins, flags = scratch[2 * dim + 1 :][:N_BINS], scratch[2 * dim + 1 + N_BINS :].view(np.int8)
    alone = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else alone
    for lane in range(lanes):
        gather_lane(g, lane, values)
        count = _keep_of_lane(values, k, found, bits, bins, flags)
        scatter_lane(g, lane, values)
        if lanes == 1:
            scratch[0] = count


@dataclass(frozen=True)
class TopK(Sparse):
    """Only the K coordinates of largest |g| are sent, of equal ones the first.

    ‖C(g) − g‖² <= (1 − K/d) ‖g‖², and NaN counts as the largest. It is biased: without error
    feedback a run may stall where the coordinates that are never sent matter. With it, a = g + e is
    encoded and e ← a − C(a) kept.

    Parameters
    ----------
    share : float in (0, 1], optional
        K/d; at least one coordinate is kept. By default 0.01, unless k is given.
    k : int >= 1, optional
        K, at most the model's coordinates.
    feedback : bool
        Error feedback, at the price of a block of the model's size a worker.

    References
    ----------
    Sparsified asynchronous SGD in Nadiradze et al., arXiv 2001.05918. Deviations: the gradient is
    encoded, not γ times it, which is the same while γ does not change.
    """

    name: ClassVar[str] = "top-k"
    reference: ClassVar[str] = "arXiv 2001.05918"
    kernel: ClassVar = _keep_largest

    def n_scratch(self, dim: int) -> int:
        """Return room for the list, every coordinate's size, bins, flags, and a lane by itself."""
        return 1 + N_BINS + _BLOCK // 8 + 3 * dim

    @property
    def is_deterministic(self) -> bool:
        """Return yes: nothing is left to chance."""
        return True

    def contraction(self, dim: int) -> float:
        """Return 1 − K/d, by which ‖C(g) − g‖² <= (1 − K/d) ‖g‖²."""
        return 1 - self.n_kept(dim) / dim
