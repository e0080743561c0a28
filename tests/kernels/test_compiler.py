import gc

import numpy as np
import pytest
from numba import config, types
from numba.core.compiler import Flags
from numba.core.errors import TypingError

from asgrad.kernels import compiled, inlined
from asgrad.kernels.compiler import _Flags


def test_options_are_equal_where_their_values_are_however_they_were_set():
    plain, given, other = _Flags(), _Flags(), _Flags()
    given.boundscheck = Flags.options["boundscheck"].default
    other.boundscheck = True
    assert plain == given == plain.copy()
    assert hash(plain) == hash(given)
    assert plain != other
    assert {plain: 1}.get(other) is None


def test_a_helper_is_the_machines_once_python_calls_it_and_not_for_kernels_alone():
    @inlined
    def doubled(x):
        return 2 * x

    @compiled(types.float64(types.float64))
    def kernel(x):
        return doubled(x) + 1

    assert kernel(3.0) == 7.0
    doubled._bare.compile((types.float64,))  # not yet, if the kernel's machine code was kept
    (made,) = doubled._bare.overloads.values()
    assert made.library.get_pointer_to_function(made.fndesc.llvm_func_name) == 0
    assert doubled(np.float64(3.0)) == 6.0


def test_numba_is_left_as_it_was_also_by_what_cannot_be_compiled():
    @inlined
    def wrong(x):
        return x[0]

    @compiled(types.float64(types.float64))
    def kernel(x):
        return wrong(x + 1)

    before = types.Function.get_call_type
    with pytest.raises(TypingError, match="getitem"):
        kernel(1.0)
    assert types.Function.get_call_type is before
    assert gc.isenabled()


def as_ours(function):
    """Return the same function, as if it stood in asgrad."""
    function.__module__ = "asgrad.made_up"
    return function


@pytest.mark.skipif(bool(config.BOUNDSCHECK), reason="it goes beyond an array on purpose")
def test_an_index_that_is_computed_counts_from_the_end_for_users_alone():
    def theirs(x, i):
        return x[i]

    def ours(x, i):
        return x[i]

    def ours_of_two(x, i):
        x[i, i] = 7.0

    numbers = np.arange(9.0)
    assert inlined(theirs)(numbers[3:6], -1) == 5.0
    assert inlined(as_ours(ours))(numbers[3:6], -1) == 2.0  # what stands before
    inlined(as_ours(ours_of_two))(numbers[4:8].reshape(2, 2), -1)
    assert numbers.tolist() == [0, 7, 2, 3, 4, 5, 6, 7, 8]


def test_constants_and_slices_count_from_the_end_in_our_kernels_too():
    def ends(x, i):
        x[i, -2] = x[-1, i]
        return x[0][-1], x[i, -1], x[i - 2 :][0, 0], x[i, i - 2 :][0]

    table = np.arange(9.0).reshape(3, 3)
    assert inlined(as_ours(ends))(table, 1) == (2.0, 5.0, 6.0, 5.0)
    assert table[1].tolist() == [3.0, 7.0, 5.0]
