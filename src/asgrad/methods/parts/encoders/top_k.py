# mypy: allow-untyped-defs
"""Top-K gradient sparsification."""

from __future__ import annotations

import math
import sys
from copy import copy
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_flag
from asgrad.kernels import inlined, noinline
from asgrad.kernels.top_k import MAGNITUDE_MASK, N_BINS, threshold
from asgrad.kernels.vectors import first_nonzero_byte
from asgrad.methods.parts.encoders.base import Shapes
from asgrad.methods.parts.encoders.chunked import gather_lane, scatter_lane
from asgrad.methods.parts.encoders.sparse import Sparse, n_kept

_SAMPLE = 4096
_BLOCK = 2048  # values per block, chosen so that their flags fit in the L1 cache
_LITTLE_ENDIAN = sys.byteorder == "little"
_PER_TENSOR = -1  # in place of K in the parameters; the size and K of each tensor follow


@noinline
def _estimate_threshold(values, k, bits, bins):
    """Estimate from a sample a likely lower bound on the k-th largest magnitude; −1 if none."""
    n = values.size
    expected = k * _SAMPLE // n
    rank = expected + 4 * int(math.sqrt(expected)) + 8
    if n <= _SAMPLE or rank >= _SAMPLE:
        return -1.0
    for i in range(_SAMPLE):
        bits[i] = np.float64(values[i * (n // _SAMPLE)]).view(np.int64)
    cutoff, _ = threshold(bits, _SAMPLE, rank, bins)
    return np.int64(cutoff).view(np.float64)


@noinline
def _collect_candidates(values, low, indices, bits, flags):
    """Collect the indices, in order, and the bits of values that are NaN or have |value| > low.

    Return their number. For each block, a vectorized pass writes one flag byte per value. A second
    pass reads the flags eight at a time, and most of these words are zero.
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
                offset = first_nonzero_byte(marks)
                indices[count] = first + 8 * word + offset
                count += 1
                marks ^= np.int64(1) << 8 * (offset if _LITTLE_ENDIAN else 7 - offset)
        for i in range(begin, count):
            bits[i] = np.float64(values[indices[i]]).view(np.int64)
    return count


@noinline
def _select(indices, bits, count, cutoff, ties):
    """Compact the Top-K candidates to those whose magnitude exceeds `cutoff`; return the count.

    The first `ties` candidates that equal `cutoff` are kept as well.
    """
    n_kept = 0
    for i in range(count):
        magnitude = bits[i] & MAGNITUDE_MASK
        indices[n_kept], bits[n_kept] = indices[i], bits[i]
        n_kept += magnitude > cutoff or (magnitude == cutoff and ties > 0)
        ties -= magnitude == cutoff
    return n_kept


@noinline
def _sparsify_lane(values, k, indices, bits, bins, flags):
    """Zero all but the k largest magnitudes; list the kept `indices` and return their count."""
    low = _estimate_threshold(values, k, bits, bins)
    count = _collect_candidates(values, values.dtype.type(low), indices, bits, flags)
    # Too few candidates, as when many values equal the estimate. A threshold of 0 needs no retry.
    if count < k and low > 0:
        count = _collect_candidates(values, values.dtype.type(0.999 * low), indices, bits, flags)
        if count < k:
            count = _collect_candidates(values, values.dtype.type(-1), indices, bits, flags)
    if count > k:
        cutoff, ties = threshold(bits, count, k, bins)
        count = _select(indices, bits, count, cutoff, ties)
    for i in range(values.size):
        values[i] = 0
    for i in range(count):
        values[indices[i]] = np.int64(bits[i]).view(np.float64)
    return count


@noinline
def _sparsify_tensors(values, layout, indices, bits, bins, flags):
    """Apply `_sparsify_lane` to each tensor, whose size and k alternate in `layout`."""
    first = total = 0
    for i in range(0, layout.size, 2):
        end, listed = first + int(layout[i]), indices[total:]
        count = _sparsify_lane(values[first:end], int(layout[i + 1]), listed, bits, bins, flags)
        for j in range(count):
            listed[j] += first
        first, total = end, total + count
    return total


@inlined
def _keep_largest(parameters, g, worker, draw, key, memory, scratch):
    """Keep the K largest magnitudes in each gradient (column) of `g`."""
    dim, lanes = g.shape
    k = n_kept(parameters, dim)
    scratch[0] = -1  # no single index list exists for several lanes
    if k == dim and parameters[0] != _PER_TENSOR:
        return
    indices, bits = scratch[1 : dim + 1], scratch[dim + 1 : 2 * dim + 1]
    bins, flags = scratch[2 * dim + 1 :][:N_BINS], scratch[2 * dim + 1 + N_BINS :].view(np.int8)
    lane_buffer = scratch[scratch.size - dim :].view(g.dtype)[:dim]
    values = g.reshape(dim) if lanes == 1 else lane_buffer
    for lane in range(lanes):
        gather_lane(g, lane, values)
        if parameters[0] == _PER_TENSOR:
            count = _sparsify_tensors(values, parameters[1:], indices, bits, bins, flags)
        else:
            count = _sparsify_lane(values, k, indices, bits, bins, flags)
        scatter_lane(g, lane, values)
        if lanes == 1:
            scratch[0] = count


@dataclass(frozen=True)
class TopK(Sparse):
    """Top-K sparsification sends the K coordinates of each gradient with the largest magnitude.

    Ties go to the lower index, and NaN counts as the largest value. The error is
    ‖C(g) − g‖² <= (1 − K/d) ‖g‖². It is biased, so without error feedback a run may stall on
    coordinates that are never sent. With error feedback, a = g + e is encoded and e ← a − C(a).

    Examples
    --------
    Only the two coordinates with the largest magnitude move.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> encoder = ag.encoders.TopK(k=2)  # or "top-k:k=2"
    >>> g = np.array([1.0, -4.0, 3.0, 2.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=4, n_workers=1)
    >>> trace = ag.simulate(("sync", encoder), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()  # x = −C(g)
    [0.0, 4.0, -3.0, 0.0]

    Parameters
    ----------
    share : float in (0, 1], optional
        Fraction K/d of coordinates to keep (at least one). Defaults to 0.01 unless `k` is given.
    k : int >= 1, optional
        Number K of coordinates to keep; at most the model dimension.
    feedback : bool
        Use error feedback. Stores one model-sized residual per worker.
    per_tensor : bool
        Keep the `share` of each tensor, and at least one of its values. Otherwise a tensor with
        small gradients may get no update. K/d in the error bound is then the smallest fraction
        that a tensor keeps. A model without tensors counts as one.

    References
    ----------
    Sparsified asynchronous SGD in Nadiradze et al., arXiv 2001.05918. Deviations: g is encoded
    instead of γ g, which is equivalent for a constant stepsize.
    """

    per_tensor: bool = field(default=False, kw_only=True)

    name: ClassVar[str] = "top-k"
    reference: ClassVar[str] = "arXiv 2001.05918"
    kernel: ClassVar = _keep_largest
    _layout: ClassVar[tuple[tuple[int, int], ...]] = ()
    """The size and K of each tensor, which `fitted` sets for `per_tensor`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        name = type(self).__name__
        if check_flag(name, "per_tensor", self.per_tensor) and self.k is not None:
            raise AsgradError(f"{name}: per_tensor needs share instead of k, got k={self.k}.")

    def fitted(self, dim: int, shapes: Shapes = ()) -> Sparse:
        """Return this encoder for a model of `dim` values in tensors of `shapes`."""
        if not self.per_tensor:
            return super().fitted(dim, shapes)
        sizes = [math.prod(shape) for shape in shapes]
        if sum(sizes) != dim:
            sizes = [dim]
        encoder, share = copy(self), Sparse.parameters(self)
        layout = tuple((size, int(n_kept.py_func(share, size))) for size in sizes if size)
        object.__setattr__(encoder, "_layout", layout)
        return encoder

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: how many coordinates to keep, in all or per tensor."""
        if self._layout:
            return np.append(float(_PER_TENSOR), self._layout)
        return super().parameters()

    def n_kept(self, dim: int) -> int:
        """Return the number K of coordinates kept in dimension `dim`."""
        return sum(k for _, k in self._layout) or super().n_kept(dim)

    def n_scratch(self, dim: int) -> int:
        """Return the scratch length for indices, magnitudes, histogram, flags and a gradient."""
        return 1 + N_BINS + _BLOCK // 8 + 3 * dim

    @property
    def is_deterministic(self) -> bool:
        """True, because Top-K uses no randomness."""
        return True

    def contraction(self, dim: int) -> float:
        """Return the bound on the relative squared error: the fraction of coordinates dropped."""
        return max(1 - k / size for size, k in self._layout or [(dim, self.n_kept(dim))])
