import sys
import tracemalloc
from typing import NamedTuple

import numpy as np
import pytest
from numba import types

from asgrad.kernels import noinline, compiled, entry_point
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
def _look(whole):
    block, out = whole.inner.block, whole.out
    _change(whole.inner)
    out[0], out[1], out[2], out[3] = whole.flag, whole.inner.flag, whole.number, whole.apart[2]
    out[4], out[5], out[6], out[7] = block.size, *block.strides


def test_fields_are_those_of_each_call_and_arrays_are_changed_where_they_are():
    for number, flags in ((1.5, (True, False)), (-2.0, (False, True))):
        entry_point(_look)(whole := example(number, flags))
        assert whole.out[:4].tolist() == [*flags, number, 6.0]
        assert whole.inner.block.ravel().tolist() == [0, 1, 2, 3, 4, 5, 6, 2]


def test_how_numbers_lie_follows_from_the_shape_alone():
    """Where an axis has one entry NumPy may say any stride; what an array holds is the same."""
    whole = example()
    odd = np.lib.stride_tricks.as_strided(whole.inner.block, strides=(16, 1000, 4))
    assert odd.flags.c_contiguous
    entry_point(_look)(whole._replace(inner=Inner(odd, True)))
    assert whole.out[4:].tolist() == [8, 16, 16, 4]


def test_nothing_is_left_of_calls_nor_of_those_that_are_refused():
    """Each lays out more than 200 bytes."""
    look, whole = entry_point(_look), example()
    tracemalloc.start()
    try:
        for _ in range(5000):
            look(whole)
            with pytest.raises(TypeError):
                look(whole._replace(out=None))
        here = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, __file__)])
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in here.traces) < 5000 * 100


def test_a_tuple_that_comes_again_is_laid_out_once_and_another_anew():
    laid_out, first, second = LayoutCache(), example(1.0), example(2.0)
    entry_point(_look)(laid_out(first))
    layout = laid_out(first)[1]
    n_references, first.out[:] = sys.getrefcount(layout), 0
    for _ in range(3):
        entry_point(_look)(laid_out(first))
    assert laid_out(first)[1] is layout
    assert sys.getrefcount(layout) == n_references
    entry_point(_look)(laid_out(second))
    assert (first.out[2], second.out[2]) == (1.0, 2.0)
