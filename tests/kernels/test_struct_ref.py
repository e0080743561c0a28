import sys
import tracemalloc
from typing import NamedTuple

import numpy as np
import pytest
from numba import types

from asgrad.kernels import compiled, entry_point, noinline
from asgrad.kernels.struct_ref import LayoutCache, struct_ref_type


class Inner(NamedTuple):
    block: np.ndarray
    flag: bool


class Outer(NamedTuple):
    flag: bool
    number: float
    inner: Inner
    apart: np.ndarray
    out: np.ndarray


def example(number=1.5, flags=(True, False)):
    block = np.arange(8, dtype=np.float32).reshape(2, 1, 4)
    return Outer(flags[0], number, Inner(block, flags[1]), np.arange(9.0)[::3], np.zeros(8))


@noinline
def _change(inner):
    inner.block[-1, 0, 3] = inner.block[0, 0, 2]


@compiled(types.void(struct_ref_type(example())))
def _read_fields(outer):
    block, out = outer.inner.block, outer.out
    _change(outer.inner)
    out[0], out[1], out[2], out[3] = outer.flag, outer.inner.flag, outer.number, outer.apart[2]
    out[4], out[5], out[6], out[7] = block.size, *block.strides


def test_fields_are_read_per_call_and_arrays_are_shared():
    for number, flags in ((1.5, (True, False)), (-2.0, (False, True))):
        entry_point(_read_fields)(outer := example(number, flags))
        assert outer.out[:4].tolist() == [*flags, number, 6.0]
        assert outer.inner.block.ravel().tolist() == [0, 1, 2, 3, 4, 5, 6, 2]


def test_strides_are_derived_from_shape():
    """NumPy allows any stride for an axis of length 1."""
    outer = example()
    odd = np.lib.stride_tricks.as_strided(outer.inner.block, strides=(16, 1000, 4))
    assert odd.flags.c_contiguous
    entry_point(_read_fields)(outer._replace(inner=Inner(odd, True)))
    assert outer.out[4:].tolist() == [8, 16, 16, 4]


def test_calls_do_not_leak_memory():
    """Each call allocates a layout of more than 200 bytes."""
    read, outer = entry_point(_read_fields), example()
    tracemalloc.start()
    try:
        for _ in range(5000):
            read(outer)
            with pytest.raises(TypeError):
                read(outer._replace(out=None))
        here = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, __file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in here.traces) < 5000 * 100


def test_layout_cache_reuses_layout_of_same_tuple():
    cache, first, second = LayoutCache(), example(1.0), example(2.0)
    entry_point(_read_fields)(cache(first))
    layout = cache(first)[1]
    n_references, first.out[:] = sys.getrefcount(layout), 0
    for _ in range(3):
        entry_point(_read_fields)(cache(first))
    assert cache(first)[1] is layout
    assert sys.getrefcount(layout) == n_references
    entry_point(_read_fields)(cache(second))
    assert (first.out[2], second.out[2]) == (1.0, 2.0)
