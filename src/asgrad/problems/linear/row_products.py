# mypy: allow-untyped-defs
"""Row products of linear models that exceed the caches, with the bits of `kernels`.

On wide data, nearly every nonzero entry misses the cache. These kernels prefetch the weights of a
later entry, and pass over a row once for all models. Narrow data does not compile them.
"""

from __future__ import annotations

from asgrad.kernels import inlined, noinline
from asgrad.kernels.simd import SIMD_WIDTH, add_product, load, store
from asgrad.kernels.vectors import prefetch
from asgrad.problems.linear import kernels as linear
from asgrad.problems.sampling import FEATURES

_DISTANCE = 16  # entries between prefetching a feature's weights and using them


@inlined
def _add_multiple(out, at, value, terms, start, width, table, later):
    """Add `value` times `width` terms from `start` on to out[at:], and prefetch table[later:]."""
    w = 0
    while w + SIMD_WIDTH <= width:
        prefetch(table, later + w)
        store(out, at + w, add_product(load(out, at + w), value, load(terms, start + w)))
        w += SIMD_WIDTH
    while w < width:
        prefetch(table, later + w)
        out[at + w] += value * terms[start + w]
        w += 1


@noinline
def score_row(values, indices, begin, end, x, z):
    """Write the products of the entries begin:end with the flat models `x` to the vector `z`."""
    width, last = z.size, indices.size - 1
    if width == 1:  # the sum stays in a register
        z[0] = linear._finish_row(values, indices, x, begin, end, x.dtype.type(0))
        return
    for w in range(width):
        z[w] = 0
    for p in range(begin, end):
        later = indices[min(p + _DISTANCE, last)] * width
        _add_multiple(z, 0, values[FEATURES + p], x, indices[p] * width, width, x, later)


@noinline
def add_row(values, indices, begin, end, z, out):
    """Add the outer product of the entries begin:end and the vector `z` to the flat `out`."""
    width, last = z.size, indices.size - 1
    if width == 1:
        slope = z[0]
        for p in range(begin, end):
            out[indices[p]] += values[FEATURES + p] * slope
        return
    for p in range(begin, end):
        later = indices[min(p + _DISTANCE, last)] * width
        _add_multiple(out, indices[p] * width, values[FEATURES + p], z, 0, width, out, later)
